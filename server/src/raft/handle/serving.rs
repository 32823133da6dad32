//! Runs the check whether this replica can serve. It runs outside the Raft thread, because a disk
//! can block that thread.

use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_stream::StreamExt;
use tracing::{info, warn};

use super::Handle;
use crate::raft::serving::{Serving, ServingCheck};

const CHECK_INTERVAL: Duration = Duration::from_millis(200);

impl Handle {
    /// Whether this replica can serve now.
    pub(crate) fn can_serve(&self) -> bool {
        *self.inner.serving.borrow() == Serving::Yes
    }

    /// The changes of [`Handle::can_serve`].
    pub(crate) fn serving(&self) -> watch::Receiver<Serving> {
        self.inner.serving.subscribe()
    }

    /// The leader, if this replica is current.
    pub(crate) fn leader_if_current(&self) -> Option<u64> {
        let may_be_stale = self.may_be_stale();
        let status = self.inner.status.borrow();
        status
            .leader()
            .filter(|_| !may_be_stale && status.caught_up && !status.is_stuck)
    }

    /// Updates [`Handle::can_serve`] until it is cancelled.
    pub(crate) async fn check_serving(self) {
        let (began, mut check) = (Instant::now(), ServingCheck::default());
        let mut status = self.status();
        // A replica that starts has no clients yet.
        let _stopped = status.wait_for(|status| status.caught_up).await.is_err();
        let observe = |check: &mut ServingCheck| {
            let leads = status.borrow().is_leader();
            check.observe(began.elapsed(), self.leader_if_current().is_some(), leads)
        };
        loop {
            // This replica may become current while it asks.
            if observe(&mut check)
                && let Some(leader) = self.leader_of_others().await
                && observe(&mut check)
            {
                check.other_is_current(began.elapsed(), leader);
            }
            self.set_serving(check.serving(began.elapsed()));
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn leader_of_others(&self) -> Option<u64> {
        let peers = &self.inner.peers;
        let asked = peers.ids().into_iter().map(|id| peers.replica_status(id));
        let leaders =
            FuturesUnordered::from_iter(asked).filter_map(|answer| answer.ok()?.leader_if_current);
        leaders.filter(|leader| *leader != self.id()).next().await
    }

    fn set_serving(&self, serving: Serving) {
        if *self.inner.serving.borrow() == serving {
            return;
        }
        self.inner.serving.send_replace(serving);
        match serving {
            Serving::Yes => info!("this replica serves clients again"),
            Serving::No { leader } => {
                warn!(
                    leader,
                    "this replica is behind, and sends its clients to the others"
                );
            }
        }
    }
}
