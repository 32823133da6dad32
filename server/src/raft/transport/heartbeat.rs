//! Sends heartbeats to the other members and maintains a table of their latest responses.
//!
//! Components that need peer state read it from this table. These heartbeats are separate from
//! Raft's, which only the leader sends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::Instant;
use trimtab_proto::internal::v1::{Failure, HeartbeatRequest, HeartbeatResponse};
use trimtab_registry::replica::ReplicaId;

use super::error::{self, PeerError};
use super::query::{QUERY_TIMEOUT, RESPONSE_BYTES_MAX};
use super::{Peer, Peers, probe};
use crate::tasks::ticks;

pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// Number of heartbeat intervals without a response before a member is considered unresponsive.
const OVERDUE_AFTER_INTERVALS: u32 = 3;

/// Peer state by replica ID. A member only appears once its first heartbeat has succeeded or
/// failed.
pub type PeerTable = BTreeMap<ReplicaId, PeerState>;

/// A member's state, as learned from heartbeats.
#[derive(Clone, Debug)]
pub struct PeerState {
    pub reachability: Reachability,
    /// When the last successful heartbeat was sent. Until a heartbeat succeeds, this is the time at
    /// which the member was added to the table.
    pub last_response_at: Instant,
    /// The member's latest response, or an empty response if there hasn't been one. If the member
    /// omitted its caller counts, they're carried over from its previous response.
    pub last: Arc<HeartbeatResponse>,
    /// The fatal error that the member reported, cleared once it responds after a restart.
    pub failure: Option<Failure>,
}

/// The result of the last heartbeat.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Reachability {
    Responsive,
    /// The member's host is refusing connections, so its process has exited.
    Exited,
    /// The member didn't respond, and may be hung or partitioned.
    Unresponsive,
}

impl PeerState {
    fn unknown(now: Instant) -> PeerState {
        PeerState {
            reachability: Reachability::Unresponsive,
            last_response_at: now,
            last: Arc::default(),
            failure: None,
        }
    }

    /// Returns whether the last heartbeat succeeded and the next response isn't overdue.
    pub fn is_responsive(&self) -> bool {
        self.reachability == Reachability::Responsive
            && self.last_response_at.elapsed() < OVERDUE_AFTER_INTERVALS * HEARTBEAT_INTERVAL
    }

    fn record_response(&mut self, sent_at: Instant, mut response: HeartbeatResponse) {
        self.failure.take_if(|failure| failure.run != response.run);

        let last = Arc::make_mut(&mut self.last);
        // The peer omits its caller counts if they haven't changed since our last heartbeat, so
        // keep the counts that we already have.
        if (response.run, response.version) == (last.run, last.version) {
            response.counts = std::mem::take(&mut last.counts);
        }
        *last = response;
        self.reachability = Reachability::Responsive;
        self.last_response_at = sent_at;
    }
}

impl Peers {
    /// Subscribes to the peer table.
    pub fn table(&self) -> watch::Receiver<PeerTable> {
        self.inner.table.subscribe()
    }

    /// Triggers a round of heartbeats immediately.
    pub fn refresh_table(&self) {
        self.inner.refresh.notify_one();
    }

    /// Sends heartbeats until canceled. Members are polled independently, so a hung one doesn't
    /// delay the rest.
    pub async fn send_heartbeats(self) {
        let mut ticks = ticks(HEARTBEAT_INTERVAL);
        let mut in_flight = FuturesUnordered::new();
        // Members that already have a heartbeat in flight.
        let mut awaiting_response = BTreeSet::new();

        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = self.inner.refresh.notified() => {}
                Some(id) = in_flight.next() => {
                    awaiting_response.remove(&id);
                    continue;
                }
            }

            let members = self.address_book().members.clone();
            self.inner.table.send_if_modified(|table| {
                let before = table.len();
                table.retain(|id, _| members.contains_key(id));
                table.len() != before
            });

            for peer in members.into_values() {
                if awaiting_response.insert(peer.id) {
                    in_flight.push(self.poll_peer(peer));
                }
            }
        }
    }

    /// Tells the other members why this replica is stopping.
    pub async fn report_failure(&self, failure: Failure) {
        let members = self.address_book().members.clone();
        join_all(
            members
                .values()
                .map(|peer| self.send_heartbeat(peer, Some(&failure))),
        )
        .await;
    }

    /// Records a failure that another member sent with [`Peers::report_failure`].
    pub fn record_failure(&self, id: ReplicaId, failure: Failure) {
        self.update_state(id, Instant::now(), |state| state.failure = Some(failure));
    }

    /// Sends one heartbeat, records the result and returns the member's ID.
    async fn poll_peer(&self, peer: Peer) -> ReplicaId {
        let sent_at = Instant::now();
        let exchange = async {
            let response = self.send_heartbeat(&peer, None).await;
            peer.is_unresponsive
                .store(response.is_err(), Ordering::Relaxed);
            let has_exited = matches!(response, Err(PeerError::NotSent { .. }))
                && probe::has_process_exited(&peer.contact.address).await;
            self.update_state(peer.id, sent_at, |state| match response {
                Ok(response) => state.record_response(sent_at, response),
                Err(_) if has_exited => state.reachability = Reachability::Exited,
                Err(_) => state.reachability = Reachability::Unresponsive,
            });
        };

        tokio::join!(exchange, self.reconnect_if_misdirected(&peer));
        peer.id
    }

    async fn send_heartbeat(
        &self,
        peer: &Peer,
        failure: Option<&Failure>,
    ) -> Result<HeartbeatResponse, PeerError> {
        let (known_run, known_version) = self
            .inner
            .table
            .borrow()
            .get(&peer.id)
            .map(|state| (state.last.run, state.last.version))
            .unwrap_or_default();

        let call = error::retry_if_closing(|| {
            let mut client = peer
                .unary_client
                .clone()
                .max_decoding_message_size(RESPONSE_BYTES_MAX);
            let request = HeartbeatRequest {
                cluster_id: self.local().cluster_id,
                from_replica: self.local().id.0,
                known_run,
                known_version,
                failure: failure.cloned(),
            };
            async move { client.heartbeat(request).await }
        });
        error::with_timeout(QUERY_TIMEOUT, peer.id, &peer.contact.address, call).await
    }

    fn update_state(&self, id: ReplicaId, now: Instant, change: impl FnOnce(&mut PeerState)) {
        self.inner.table.send_modify(|table| {
            change(table.entry(id).or_insert_with(|| PeerState::unknown(now)))
        });
    }
}
