//! Sends heartbeats to the other members, and keeps the table of their last answers.
//!
//! Each part that needs the state of the other replicas reads this table. These heartbeats are not
//! those of Raft, which only the leader sends.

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

/// A member whose last answer is this many heartbeat intervals old does not count as answering.
const OVERDUE_AFTER_INTERVALS: u32 = 3;

/// The other members, by their ids. A member is missing until its first heartbeat has ended.
pub type PeerTable = BTreeMap<ReplicaId, PeerState>;

/// What the heartbeats have shown about one member.
#[derive(Clone, Debug)]
pub struct PeerState {
    pub reach: Reachability,
    /// When the last heartbeat that the member has answered was sent. Before the first answer, this
    /// is when the member entered the table.
    pub last_response_at: Instant,
    /// The member's last answer, with the counts filled in if the answer left them out. It is empty
    /// before the first answer.
    pub last: Arc<HeartbeatResponse>,
    /// The error with which the member has stopped. It is cleared when a new run of the member
    /// answers.
    pub failure: Option<Failure>,
}

/// The result of the last heartbeat.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Reachability {
    Responsive,
    /// The member's machine refuses connections, so the member's process has ended.
    Exited,
    /// The member did not answer. It may hang, or be cut off.
    Unresponsive,
}

impl PeerState {
    fn unknown(now: Instant) -> PeerState {
        PeerState {
            reach: Reachability::Unresponsive,
            last_response_at: now,
            last: Arc::default(),
            failure: None,
        }
    }

    /// Whether the member has answered its last heartbeat, and the next one is not overdue.
    pub fn is_responsive(&self) -> bool {
        self.reach == Reachability::Responsive
            && self.last_response_at.elapsed() < OVERDUE_AFTER_INTERVALS * HEARTBEAT_INTERVAL
    }

    fn record_response(&mut self, sent_at: Instant, mut response: HeartbeatResponse) {
        self.failure.take_if(|failure| failure.run != response.run);

        let last = Arc::make_mut(&mut self.last);
        // The request names the version that this replica has. If that is still current, the counts
        // of the last answer stay valid.
        if (response.run, response.version) == (last.run, last.version) {
            response.counts = std::mem::take(&mut last.counts);
        }
        *last = response;
        self.reach = Reachability::Responsive;
        self.last_response_at = sent_at;
    }
}

impl Peers {
    /// The table of peers, and its changes.
    pub fn table(&self) -> watch::Receiver<PeerTable> {
        self.inner.table.subscribe()
    }

    /// Sends the next heartbeats now.
    pub fn refresh_table(&self) {
        self.inner.refresh.notify_one();
    }

    /// Fills the table until it is cancelled. A member that hangs delays no other one.
    pub async fn send_heartbeats(self) {
        let mut ticks = ticks(HEARTBEAT_INTERVAL);
        let mut in_flight = FuturesUnordered::new();
        // The ids of the members that have a heartbeat in `in_flight`.
        let mut busy = BTreeSet::new();

        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = self.inner.refresh.notified() => {}
                Some(id) = in_flight.next() => {
                    busy.remove(&id);
                    continue;
                }
            }

            let members = self.read().members.clone();
            self.inner.table.send_if_modified(|table| {
                let before = table.len();
                table.retain(|id, _| members.contains_key(id));
                table.len() != before
            });

            for peer in members.into_values() {
                if busy.insert(peer.id) {
                    in_flight.push(self.exchange(peer));
                }
            }
        }
    }

    /// Tells the other members why this replica stops.
    pub async fn report_failure(&self, failure: Failure) {
        let members = self.read().members.clone();
        join_all(
            members
                .values()
                .map(|peer| self.heartbeat(peer, Some(&failure))),
        )
        .await;
    }

    /// Records what [`Peers::report_failure`] of another member has sent.
    pub fn record_failure(&self, id: ReplicaId, failure: Failure) {
        self.update(id, Instant::now(), |state| state.failure = Some(failure));
    }

    /// Sends one heartbeat, and records its result. Returns the id of the member.
    async fn exchange(&self, peer: Peer) -> ReplicaId {
        let sent_at = Instant::now();
        let exchange = async {
            let response = self.heartbeat(&peer, None).await;
            peer.is_unresponsive
                .store(response.is_err(), Ordering::Relaxed);
            let has_exited = matches!(response, Err(PeerError::NotSent { .. }))
                && probe::has_process_exited(&peer.contact.address).await;
            self.update(peer.id, sent_at, |state| match response {
                Ok(response) => state.record_response(sent_at, response),
                Err(_) if has_exited => state.reach = Reachability::Exited,
                Err(_) => state.reach = Reachability::Unresponsive,
            });
        };

        tokio::join!(exchange, self.reconnect_if_misdirected(&peer));
        peer.id
    }

    async fn heartbeat(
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
                .requests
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

    fn update(&self, id: ReplicaId, now: Instant, change: impl FnOnce(&mut PeerState)) {
        self.inner.table.send_modify(|table| {
            change(table.entry(id).or_insert_with(|| PeerState::unknown(now)))
        });
    }
}
