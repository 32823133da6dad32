//! Keeps the [`Health`] of this replica up to date. It runs outside the Raft thread, because a disk
//! can block that thread.

use std::future::pending;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};
use trimtab_registry::replica::ReplicaId;

use super::Handle;
use crate::raft::health::Health;
use crate::raft::serving::{Serving, ServingCheck};
use crate::raft::status::ConsensusStatus;
use crate::tasks::ticks;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// After this time without a leader, the quorum counts as lost. An election takes less.
const ELECTION_TIME: Duration = Duration::from_secs(2);

impl Handle {
    /// The health of this replica, and its changes.
    pub(crate) fn health(&self) -> watch::Receiver<Health> {
        self.inner.health.subscribe()
    }

    /// Waits until the health is as wanted.
    pub(crate) async fn wait_for_health(&self, condition: impl FnMut(&Health) -> bool) {
        // This cannot fail, because the handle has the sender.
        let _ = self.health().wait_for(condition).await;
    }

    /// False while this replica is behind and another one is not.
    pub(crate) fn can_serve(&self) -> bool {
        self.inner.health.borrow().serving == Serving::Yes
    }

    /// The leader, if this replica is current.
    pub(crate) fn leader_if_current(&self) -> Option<ReplicaId> {
        let may_be_stale = self.may_be_stale();
        let status = self.inner.status.borrow();
        if may_be_stale || !status.caught_up || status.is_stuck {
            return None;
        }
        status.leader()
    }

    /// Updates the health until it is cancelled.
    pub(crate) async fn check_health(self) {
        let mut status = self.status();
        let mut table = self.inner.peers.table();
        let started = Instant::now();
        let mut check = ServingCheck::default();
        let mut leaderless_since = None;
        let mut polling_since = None;
        let mut ticks = ticks(CHECK_INTERVAL);
        let mut is_tick = true;

        loop {
            let now = Instant::now();
            let consensus = status.borrow().clone();
            leaderless_since = holds_since(!consensus.has_leader(), leaderless_since, now);

            // A replica that has not caught up since its start is not ready anyway. It has no
            // clients to send away, so it counts as current and asks no other replica.
            let is_current = !consensus.caught_up || self.leader_if_current().is_some();
            let should_poll = check.observe(now - started, is_current, consensus.is_leader());
            polling_since = holds_since(should_poll, polling_since, now);
            if let Some(since) = polling_since {
                // Ask at once, and then with each tick. An answer also wakes this loop, so asking
                // at each wake-up would send heartbeats without a pause.
                if is_tick || since == now {
                    self.inner.peers.refresh_table();
                }
                // Only answers to heartbeats that were sent since the asking began count. An older
                // answer may name the leader from before the last election.
                if let Some((at, leader)) = self.leader_from_peers()
                    && at >= since
                {
                    check.record_current_peer(at - started, leader);
                }
            }

            self.publish(Health {
                failure: consensus.fatal.clone(),
                has_caught_up: consensus.caught_up,
                serving: check.serving(now - started),
                has_no_quorum: leaderless_since.is_some_and(|since| now >= since + ELECTION_TIME),
            });

            is_tick = tokio::select! {
                _ = ticks.tick() => true,
                () = health_may_change(&mut status, &consensus) => false,
                _ = table.changed(), if should_poll => false,
            };
        }
    }

    /// The newest answer of a current replica whose leader is not this one, with its time.
    fn leader_from_peers(&self) -> Option<(Instant, ReplicaId)> {
        let table = self.inner.peers.table();
        let table = table.borrow();
        table
            .values()
            .filter_map(|peer| {
                Some((
                    peer.last_response_at,
                    ReplicaId(peer.last.leader_if_current?),
                ))
            })
            .filter(|(_, leader)| *leader != self.id())
            .max()
    }

    fn publish(&self, health: Health) {
        let before = self.inner.health.borrow().clone();
        match health.serving {
            same if same == before.serving => {}
            Serving::Yes => info!("this replica serves clients again"),
            Serving::No { leader } => {
                warn!(
                    leader = leader.0,
                    "this replica is behind, and sends its clients to the others"
                );
            }
        }

        if health != before {
            self.inner.health.send_replace(health);
        }
    }
}

/// The time since which a condition has held without a break. `earlier` is the result of the last
/// check. `None` if the condition does not hold now.
fn holds_since(holds: bool, earlier: Option<Instant>, now: Instant) -> Option<Instant> {
    if holds { earlier.or(Some(now)) } else { None }
}

/// Waits until a field of the status that matters for the health differs from `known`. The other
/// fields change with each command, and would wake the check far too often.
async fn health_may_change(status: &mut watch::Receiver<ConsensusStatus>, known: &ConsensusStatus) {
    let fields = |status: &ConsensusStatus| {
        (
            status.has_leader(),
            status.caught_up,
            status.fatal.is_some(),
        )
    };
    if status
        .wait_for(|status| fields(status) != fields(known))
        .await
        .is_err()
    {
        // Raft has stopped, so the status is final. Returning would make the caller spin.
        pending().await
    }
}
