//! Keeps this replica's [`Health`] up to date. The check runs outside the Raft thread, which can
//! block on the disk.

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

/// How long without a leader before quorum is considered lost. Longer than a normal election.
const QUORUM_LOSS_TIMEOUT: Duration = Duration::from_secs(2);

impl Handle {
    /// Subscribes to this replica's health.
    pub(crate) fn health(&self) -> watch::Receiver<Health> {
        self.inner.health.subscribe()
    }

    /// Waits until this replica's health satisfies `condition`.
    pub(crate) async fn wait_for_health(&self, condition: impl FnMut(&Health) -> bool) {
        // The handle owns the sender, so the channel can't close.
        let _ = self.health().wait_for(condition).await;
    }

    /// Returns whether this replica should serve clients. A replica that falls behind keeps serving
    /// unless another replica is up to date.
    pub(crate) fn can_serve(&self) -> bool {
        self.inner.health.borrow().serving == Serving::Yes
    }

    /// Returns the leader's ID if this replica is keeping up with it.
    pub(crate) fn leader_if_current(&self) -> Option<ReplicaId> {
        let may_be_stale = self.may_be_stale();
        let status = self.inner.status.borrow();
        if may_be_stale || !status.caught_up || status.is_stuck {
            return None;
        }
        status.leader()
    }

    /// Continuously recomputes and publishes this replica's health.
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

            // Peers are polled to decide whether to redirect clients. A replica that hasn't caught
            // up since startup has no clients yet, so treat it as up to date to skip the polling.
            let is_current = !consensus.caught_up || self.leader_if_current().is_some();
            let should_poll = check.observe(now - started, is_current, consensus.is_leader());
            polling_since = holds_since(should_poll, polling_since, now);
            if let Some(since) = polling_since {
                // Poll immediately and then once per tick. Responses also wake this loop, so
                // polling on every wakeup would send heartbeats back to back.
                if is_tick || since == now {
                    self.inner.peers.refresh_table();
                }
                // Ignore responses to heartbeats sent before polling began, since they may report
                // the previous leader.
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
                has_no_quorum: leaderless_since
                    .is_some_and(|since| now >= since + QUORUM_LOSS_TIMEOUT),
            });

            is_tick = tokio::select! {
                _ = ticks.tick() => true,
                () = wait_for_status_change(&mut status, &consensus) => false,
                _ = table.changed(), if should_poll => false,
            };
        }
    }

    /// Finds the latest heartbeat response from an up-to-date peer, and returns the response's time
    /// and the leader it names. Responses that name this replica as the leader are ignored.
    fn leader_from_peers(&self) -> Option<(Instant, ReplicaId)> {
        let table = self.inner.peers.table();
        let table = table.borrow();
        table
            .values()
            .filter_map(|peer| {
                let leader = ReplicaId(peer.last.leader_if_current?);
                Some((peer.last_response_at, leader))
            })
            .filter(|(_, leader)| *leader != self.id())
            .max()
    }

    fn publish(&self, health: Health) {
        let before = self.inner.health.borrow().clone();
        match health.serving {
            same if same == before.serving => {}
            Serving::Yes => info!("this replica is serving clients again"),
            Serving::No { leader } => {
                warn!(
                    leader = leader.0,
                    "this replica has fallen behind; redirecting clients to other replicas"
                );
            }
        }

        if health != before {
            self.inner.health.send_replace(health);
        }
    }
}

/// Returns when a condition last became true, or `None` if it's currently false. `previous` is the
/// previous call's result.
fn holds_since(holds: bool, previous: Option<Instant>, now: Instant) -> Option<Instant> {
    if holds { previous.or(Some(now)) } else { None }
}

/// Waits for a health-related status field to differ from `previous`. The other fields change with
/// every command and would cause too many wakeups.
async fn wait_for_status_change(
    status: &mut watch::Receiver<ConsensusStatus>,
    previous: &ConsensusStatus,
) {
    let health_fields = |status: &ConsensusStatus| {
        (
            status.has_leader(),
            status.caught_up,
            status.fatal.is_some(),
        )
    };
    if status
        .wait_for(|status| health_fields(status) != health_fields(previous))
        .await
        .is_err()
    {
        // Raft has stopped, so the status is final. Returning would make the caller spin.
        pending().await
    }
}
