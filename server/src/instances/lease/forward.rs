//! Forwards keepalives from a follower to the leader, many in one message.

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

/// Time in which a follower collects keepalives for one message to the leader.
const BATCH_WINDOW: Duration = Duration::from_millis(20);
/// Capacity of the queue of messages to forward. While it is full, keepalive streams and their
/// instances wait.
const QUEUE_MAX: usize = 4_096;
/// Maximum number of leases in one message to the leader.
const BATCH_MAX: usize = 10_000;
/// Timeout for the delivery of a batch to a leader; longer than an election. After it, the
/// instances have to use another replica.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before a batch is sent to the same leader again.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// A message from a keepalive stream to the leader.
#[derive(Debug)]
pub enum ForwardRequest {
    /// Keepalives of these leases. The answer has the leases that are lost.
    Renewed(Vec<LeaseKey>, oneshot::Sender<Vec<LeaseKey>>),
    /// The keepalive stream of these leases broke.
    Broken(Vec<LeaseKey>),
}

/// Sends to the [`Forwarder`].
pub type ForwardSender = mpsc::Sender<ForwardRequest>;

/// Forwards keepalives to the leader.
#[derive(Debug)]
pub struct Forwarder(mpsc::Receiver<ForwardRequest>);

pub fn forwarder() -> (ForwardSender, Forwarder) {
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    (sender, Forwarder(receiver))
}

/// Keepalives of many streams, for one message.
#[derive(Debug, Default)]
struct Batch {
    renewed: Vec<LeaseKey>,
    broken: Vec<LeaseKey>,
    waiting: Vec<WaitingStream>,
}

/// A stream that waits to learn which of its leases are lost.
#[derive(Debug)]
struct WaitingStream {
    leases: Vec<LeaseKey>,
    response_tx: oneshot::Sender<Vec<LeaseKey>>,
}

impl Batch {
    fn add(&mut self, forwarded: ForwardRequest) {
        match forwarded {
            // The stream has ended, so nobody waits for the answer, and its keepalives are dropped.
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
            let lost_of_stream = leases
                .into_iter()
                .filter(|lease| lost.contains(lease))
                .collect();
            // Sending fails only if the stream has ended, and then nobody needs the answer.
            let _ = response_tx.send(lost_of_stream);
        }
    }
}

impl Forwarder {
    /// Runs until all keepalive streams have ended.
    pub async fn run(mut self, lessor: Arc<LessorTask>, handle: Handle, peers: Peers) {
        while let Some(first) = self.0.recv().await {
            let batch = self.gather(first).await;
            // Dropping an undelivered batch reports the failure to its streams.
            if let Some(lost) = deliver(&batch, &lessor, &handle, &peers).await {
                batch.respond(&lost);
            }
        }
    }

    /// Collects messages for [`BATCH_WINDOW`], or until the batch is full.
    async fn gather(&mut self, first: ForwardRequest) -> Batch {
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

/// Sends one batch to the leader. If the leader changes meanwhile, the batch goes to the new
/// leader, as the old leader may hang. Returns the leases that are lost, or `None` if no leader
/// accepted the batch in time.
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
            let known = Leadership::new(&status.borrow_and_update());
            // An instance may reach no other replica. So its keepalives are forwarded even if this
            // replica does not serve.
            let leader = match handle.health().borrow().serving {
                Serving::Yes => known.leader.filter(|leader| *leader != handle.id()),
                Serving::No { leader } => Some(leader),
            };

            tokio::select! {
                lost = try_deliver(leader, &request, batch, lessor, handle, peers) => {
                    if let Some(lost) = lost {
                        return lost;
                    }
                    tokio::time::sleep(RETRY_BACKOFF).await;
                }
                () = changed_from(known, &mut status) => {}
            }
        }
    };
    timeout(TIMEOUT, delivered).await.ok()
}

/// The part of the consensus status that decides where a batch goes.
#[derive(Clone, Copy, PartialEq)]
struct Leadership {
    leader: Option<ReplicaId>,
    /// Whether this replica leads and has applied all leases.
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

async fn changed_from(known: Leadership, status: &mut watch::Receiver<ConsensusStatus>) {
    let changed = status.wait_for(|status| Leadership::new(status) != known);
    if changed.await.is_err() {
        // Consensus has ended, so the leadership never changes again. Returning would make the loop
        // in `deliver` spin.
        std::future::pending().await
    }
}

/// Renews the leases here if this replica leads, else at `leader`. `None` if the batch was not
/// accepted.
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
        .filter_map(|lease| convert::lease_key(lease).ok())
        .collect();
    Some(lost)
}
