//! Batches keepalives on a follower and forwards them to the leader.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;
use trimtab_proto::internal::v1::ForwardKeepalivesRequest;
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::replica::ReplicaId;

use crate::convert;
use crate::instances::lease::lessor_task::LessorTask;
use crate::raft::handle::Handle;
use crate::raft::serving::Serving;
use crate::raft::status::ConsensusStatus;
use crate::raft::transport::Peers;

/// How long a follower collects keepalives before sending a batch.
const BATCH_WINDOW: Duration = Duration::from_millis(20);
/// Capacity of the forwarding queue. A full queue applies backpressure to the keepalive streams.
const QUEUE_MAX: usize = 4_096;
/// Number of leases at which a batch is considered full.
const BATCH_MAX: usize = 10_000;
/// Timeout for delivering a batch, long enough to outlast an election. On timeout, the instances
/// must try another replica.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Backoff before retrying a batch against the same leader.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// A message from a keepalive stream to the leader.
#[derive(Debug)]
pub enum ForwardRequest {
    /// Renews these leases. The response lists those that no longer exist.
    Renewed(Vec<LeaseKey>, oneshot::Sender<Vec<LeaseKey>>),
    /// Reports that the keepalive stream for these leases broke.
    Broken(Vec<LeaseKey>),
}

/// The sending half of the [`Forwarder`]'s queue.
pub type ForwardSender = mpsc::Sender<ForwardRequest>;

/// Forwards keepalives to the leader.
#[derive(Debug)]
pub struct Forwarder(mpsc::Receiver<ForwardRequest>);

pub fn forwarder() -> (ForwardSender, Forwarder) {
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    (sender, Forwarder(receiver))
}

/// Keepalives from multiple streams, sent to the leader in a single request.
#[derive(Debug, Default)]
struct Batch {
    renewed: Vec<LeaseKey>,
    broken: Vec<LeaseKey>,
    waiting: Vec<WaitingStream>,
}

/// A stream waiting to learn which of its leases no longer exist.
#[derive(Debug)]
struct WaitingStream {
    leases: Vec<LeaseKey>,
    response_tx: oneshot::Sender<Vec<LeaseKey>>,
}

impl Batch {
    fn add(&mut self, forwarded: ForwardRequest) {
        match forwarded {
            // Discard keepalives from streams that have already closed.
            ForwardRequest::Renewed(_, response_tx) if response_tx.is_closed() => {}
            ForwardRequest::Renewed(leases, response_tx) => {
                self.renewed.extend(leases.iter().cloned());
                self.waiting.push(WaitingStream {
                    leases,
                    response_tx,
                });
            }
            ForwardRequest::Broken(leases) => self.broken.extend(leases),
        }
    }

    fn is_full(&self) -> bool {
        self.renewed.len() + self.broken.len() >= BATCH_MAX
    }

    fn respond(self, lost: &[LeaseKey]) {
        let lost: HashSet<&LeaseKey> = lost.iter().collect();
        for WaitingStream {
            leases,
            response_tx,
        } in self.waiting
        {
            let lost_leases = leases
                .into_iter()
                .filter(|lease| lost.contains(lease))
                .collect();
            // Sending only fails if the stream has closed and no longer needs a response.
            let _ = response_tx.send(lost_leases);
        }
    }
}

impl Forwarder {
    /// Forwards batches until every sender is dropped.
    pub async fn run(mut self, lessor: Arc<LessorTask>, handle: Handle, peers: Peers) {
        while let Some(first) = self.0.recv().await {
            let batch = self.collect_batch(first).await;
            // If delivery fails, dropping the batch closes its response channels, so the waiting
            // streams see the failure.
            if let Some(lost) = deliver(&batch, &lessor, &handle, &peers).await {
                batch.respond(&lost);
            }
        }
    }

    /// Collects messages for [`BATCH_WINDOW`], or until the batch is full.
    async fn collect_batch(&mut self, first: ForwardRequest) -> Batch {
        let mut batch = Batch::default();
        batch.add(first);

        let deadline = tokio::time::sleep(BATCH_WINDOW);
        tokio::pin!(deadline);
        while !batch.is_full() {
            tokio::select! {
                () = &mut deadline => break,
                forwarded = self.0.recv() => match forwarded {
                    Some(forwarded) => batch.add(forwarded),
                    None => break,
                },
            }
        }
        batch
    }
}

/// Sends a batch to the leader. Returns the leases that no longer exist, or `None` on timeout.
///
/// If the leader changes during an attempt, the batch is resent to the new leader, since the old
/// leader may never respond.
async fn deliver(
    batch: &Batch,
    lessor: &LessorTask,
    handle: &Handle,
    peers: &Peers,
) -> Option<Vec<LeaseKey>> {
    let request = ForwardKeepalivesRequest {
        cluster_id: handle.cluster_id(),
        from_replica: handle.id().0,
        renewed: batch.renewed.iter().map(convert::lease_ref).collect(),
        broken: batch.broken.iter().map(convert::lease_ref).collect(),
    };

    let mut status = handle.status();
    let delivered = async {
        loop {
            let leadership = Leadership::new(&status.borrow_and_update());
            // An instance may be unable to reach any other replica, so forward its keepalives even
            // when this replica isn't serving.
            let leader = match handle.health().borrow().serving {
                Serving::Yes => leadership.leader.filter(|leader| *leader != handle.id()),
                Serving::No { leader } => Some(leader),
            };

            tokio::select! {
                lost = try_deliver(leader, &request, batch, lessor, handle, peers) => {
                    if let Some(lost) = lost {
                        return lost;
                    }
                    tokio::time::sleep(RETRY_BACKOFF).await;
                }
                () = wait_for_leadership_change(leadership, &mut status) => {}
            }
        }
    };
    timeout(DELIVERY_TIMEOUT, delivered).await.ok()
}

/// The consensus state that determines where to send a batch.
#[derive(Clone, Copy, PartialEq)]
struct Leadership {
    leader: Option<ReplicaId>,
    /// Whether this replica is the leader and has applied every lease.
    is_caught_up_leader: bool,
}

impl Leadership {
    fn new(status: &ConsensusStatus) -> Self {
        Self {
            leader: status.leader(),
            is_caught_up_leader: status.is_caught_up_leader,
        }
    }
}

async fn wait_for_leadership_change(
    leadership: Leadership,
    status: &mut watch::Receiver<ConsensusStatus>,
) {
    let changed = status.wait_for(|status| Leadership::new(status) != leadership);
    if changed.await.is_err() {
        // Raft has stopped, so leadership will never change. Returning would make `deliver` spin.
        std::future::pending().await
    }
}

/// Renews the batch locally if this replica is the leader, and otherwise sends the batch to
/// `leader`. Returns the leases that no longer exist, or `None` if the attempt failed.
async fn try_deliver(
    leader: Option<ReplicaId>,
    request: &ForwardKeepalivesRequest,
    batch: &Batch,
    lessor: &LessorTask,
    handle: &Handle,
    peers: &Peers,
) -> Option<Vec<LeaseKey>> {
    if let Some(lost) = lessor.renew(handle, handle.id(), &batch.renewed).await {
        lessor.lock().on_stream_closed(handle.id(), &batch.broken);
        return Some(lost);
    }

    let response = peers
        .forward_keepalives(leader?, request.clone())
        .await
        .ok()?;
    let lost = response
        .lost
        .iter()
        .filter_map(|lease| convert::parse_lease_key(lease).ok())
        .collect();
    Some(lost)
}
