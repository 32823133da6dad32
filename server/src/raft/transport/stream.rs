//! Per-peer Raft message streams, which are bounded and ordered, and reconnect automatically.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::Message;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tracing::Instrument as _;
use trimtab_client_core::backoff::Backoff;
use trimtab_proto::internal::v1::RaftRequest;
use trimtab_registry::replica::ReplicaId;

use super::error::{PeerError, classify};
use super::{Contact, LocalReplica, Peer, Peers, QueueFull, Report, snapshot_sender};
use crate::raft::transport::probe::has_process_exited;

/// Maximum number of messages queued per peer, several times Raft's in-flight limit. A longer queue
/// would only hold stale messages.
const STREAM_MESSAGES_MAX: usize = 1_024;

/// Size at which a batch is considered full. The last message may take a batch over this size.
pub const BATCH_BYTES_TARGET: usize = 1 << 20;

const BATCH_MESSAGES_MAX: usize = 256;

/// Number of batches buffered for the connection. Kept small so that a stall causes backpressure
/// quickly.
const QUEUED_REQUESTS_MAX: usize = 2;

/// Reconnect backoff bounds. The minimum is short because replicas restart quickly. Each delay is
/// jittered to 50-100% of its value so that peers don't reconnect in lockstep.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// How long a stream must stay open to be considered healthy. This must exceed the time it takes to
/// detect an unresponsive peer. Otherwise, each attempt to reach such a peer would look like a
/// recovery, and its failure would be logged as a new outage.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(6);

/// How long a closing stream waits for its remaining messages to be delivered.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Delay before retrying a snapshot completion report.
const REPORT_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum number of tasks to wake directly from the Raft thread. For more tasks, it's cheaper to
/// spawn one task on the runtime that wakes the rest.
const INLINE_WAKEUPS_MAX: usize = 1;

/// A callback for delivery reports. See [`Peers::open_streams`].
pub(super) type ReportFn = Arc<dyn Fn(Report) -> Result<(), QueueFull> + Send + Sync>;

/// The outbound streams to all peers. When dropped, each stream flushes its remaining messages and
/// closes.
pub struct PeerStreams {
    peers: Peers,
    report_fn: ReportFn,
    streams: HashMap<ReplicaId, PeerStream>,
    /// The value of `Peers::address_book_version` when `streams` was last updated.
    address_book_version: u64,
}

struct PeerStream {
    peer: Peer,
    messages: mpsc::Sender<Message>,
    /// Limits transfers to one snapshot at a time, since a second would only queue behind the
    /// first.
    snapshot_in_flight: Arc<AtomicBool>,
}

impl PeerStreams {
    pub(super) fn new(peers: Peers, report_fn: ReportFn) -> Self {
        Self {
            address_book_version: peers.address_book_version(),
            peers,
            report_fn,
            streams: HashMap::new(),
        }
    }

    /// Replaces the member list and closes streams to removed members.
    pub fn set_members(&mut self, members: impl Iterator<Item = (ReplicaId, Contact)>) {
        self.peers.set_members(members);
        self.close_outdated();
    }

    /// Queues a message for its recipient.
    ///
    /// If the queue is full, the message is dropped and the peer is reported as unreachable.
    /// Snapshots are sent on a separate connection and reported when they finish.
    pub fn send(&mut self, message: Message) {
        if self.address_book_version != self.peers.address_book_version() {
            self.close_outdated();
        }

        let id = ReplicaId(message.to);
        let stream = match self.streams.entry(id) {
            Entry::Occupied(stream) => stream.into_mut(),
            Entry::Vacant(vacant) => {
                let Some(peer) = self.peers.recipient(id) else {
                    tracing::debug!(peer = id.0, "dropped a message for an unknown replica");
                    return;
                };
                vacant.insert(spawn_stream(&self.peers, peer, &self.report_fn))
            }
        };

        if message.snapshot.is_some() {
            send_snapshot(&self.peers, stream, &self.report_fn, message);
            return;
        }
        if stream.messages.try_send(message).is_err() {
            // A closed channel means that the stream's task panicked. Remove the stream so that the
            // next message starts a new task.
            if stream.messages.is_closed() {
                self.streams.remove(&id);
            }
            let _ = (self.report_fn)(Report::Unreachable(id));
        }
    }

    /// Calls `wake`, a closure that wakes `task_count` tasks.
    ///
    /// Each wakeup from outside the runtime costs a system call or contends on a shared lock. If
    /// there are several tasks, this method spawns `wake` on the runtime, which takes only one such
    /// wakeup. The woken tasks' responses are then also written together.
    pub(crate) fn wake_on_runtime(&self, task_count: usize, wake: impl FnOnce() + Send + 'static) {
        if task_count > INLINE_WAKEUPS_MAX {
            self.peers.inner.runtime.spawn(async move { wake() });
        } else {
            wake();
        }
    }

    /// Closes streams to replicas that were removed, moved or reconnected.
    fn close_outdated(&mut self) {
        self.address_book_version = self.peers.address_book_version();
        let peers = &self.peers;
        self.streams.retain(|id, stream| {
            let current = peers.recipient(*id);
            current.is_some_and(|current| current.is_same(&stream.peer))
        });
    }
}

fn spawn_stream(peers: &Peers, peer: Peer, report_fn: &ReportFn) -> PeerStream {
    let (messages, queue) = mpsc::channel(STREAM_MESSAGES_MAX);
    let task = maintain_stream(
        peers.local().clone(),
        peer.clone(),
        queue,
        Arc::clone(report_fn),
    );
    let span =
        tracing::debug_span!(parent: None, "peer", id = %peer.id, address = %peer.contact.address);
    peers.raft_runtime().spawn(task.instrument(span));

    PeerStream {
        peer,
        messages,
        snapshot_in_flight: Arc::new(AtomicBool::new(false)),
    }
}

fn send_snapshot(peers: &Peers, stream: &PeerStream, report_fn: &ReportFn, message: Message) {
    let local = peers.local().clone();
    let peer = stream.peer.clone();
    let report_fn = Arc::clone(report_fn);
    let in_flight = Arc::clone(&stream.snapshot_in_flight);

    peers.inner.runtime.spawn(async move {
        // Report a failure if another snapshot is already in flight.
        let arrived = if in_flight.swap(true, Ordering::AcqRel) {
            false
        } else {
            let sent = snapshot_sender::send(&local, &peer, message).await;
            in_flight.store(false, Ordering::Release);
            if let Err(error) = &sent {
                tracing::warn!(peer = peer.id.0, %error, "failed to send a snapshot");
            }
            sent.is_ok()
        };

        // Keep retrying, because Raft pauses replication to this peer until it gets the report.
        let report = Report::SnapshotFinished {
            peer: peer.id,
            arrived,
        };
        while report_fn(report).is_err() {
            tokio::time::sleep(REPORT_RETRY_INTERVAL).await;
        }
    });
}

/// Maintains a stream until its queue is closed. Whenever the stream fails, this reports the peer
/// as unreachable, backs off and drops the messages queued in the meantime.
async fn maintain_stream(
    local: LocalReplica,
    peer: Peer,
    mut queue: mpsc::Receiver<Message>,
    report_fn: ReportFn,
) {
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    let mut is_outage_logged = false;

    // Only connect when there's a message to send.
    while let Some(first) = queue.recv().await {
        let opened_at = Instant::now();
        tracing::debug!("opening Raft stream");
        let result = run_stream(&local, &peer, first, &mut queue).await;
        tracing::debug!(
            error = result.as_ref().err().map(tracing::field::display),
            "Raft stream ended"
        );
        if matches!(result, Ok(StreamEnd::Closed)) {
            return;
        }

        // In-flight messages may have been lost. The report makes Raft probe the peer before
        // sending more entries.
        let _ = report_fn(Report::Unreachable(peer.id));
        let error = match result {
            Err(error) => error,
            // The peer requested a reconnect, which isn't an outage.
            Ok(_) => {
                tokio::time::sleep(BACKOFF_MIN).await;
                continue;
            }
        };

        // If an established connection broke, check whether the peer's process has exited. Skip the
        // check after a failed connection attempt, which doesn't suggest a recent exit.
        if matches!(error, PeerError::Lost { .. }) {
            tokio::spawn(report_if_exited(peer.clone(), Arc::clone(&report_fn)));
        }

        if opened_at.elapsed() >= BACKOFF_RESET_AFTER {
            backoff.reset();
            is_outage_logged = false;
        }
        // Log once per outage rather than once per attempt.
        if !is_outage_logged {
            tracing::warn!(peer = peer.id.0, error = %error, "lost connection to a replica");
            is_outage_logged = true;
        }

        let delay = backoff.next(&mut rand::rng());
        tokio::time::sleep(delay).await;

        // Drop stale messages queued during the backoff. Raft retransmits as needed.
        while queue.try_recv().is_ok() {}
    }
}

/// Probes a peer after a lost connection and reports if its process has exited.
async fn report_if_exited(peer: Peer, report_fn: ReportFn) {
    if has_process_exited(&peer.contact.address).await {
        let _ = report_fn(Report::ProcessExited(peer.id));
    }
}

/// The reason a stream ended cleanly.
enum StreamEnd {
    /// This replica closed the stream.
    Closed,
    /// The peer requested a reconnect to pick up a renewed certificate.
    Renew,
}

/// Sends messages on one stream until it breaks or is closed.
async fn run_stream(
    local: &LocalReplica,
    peer: &Peer,
    first: Message,
    queue: &mut mpsc::Receiver<Message>,
) -> Result<StreamEnd, PeerError> {
    let (request_tx, request_rx) = mpsc::channel(QUEUED_REQUESTS_MAX);
    let mut client = peer.raft.clone();
    let call = client.raft(ReceiverStream::new(request_rx));
    tokio::pin!(call);
    let classify_end = |result: Result<_, tonic::Status>| match result {
        Err(status) => Err(classify(peer.id, &peer.contact.address, status)),
        Ok(_) => Ok(StreamEnd::Renew),
    };

    let mut next = Some(first);
    loop {
        let message = match next.take() {
            Some(message) => message,
            None => tokio::select! {
                biased;
                result = &mut call => return classify_end(result),
                message = queue.recv() => match message {
                    Some(message) => message,
                    None => break,
                },
            },
        };

        let request = RaftRequest {
            to_replica: peer.id.0,
            cluster_id: local.cluster_id,
            messages: collect_batch(message, queue),
            to_disk: peer.contact.disk_id,
            from_replica: local.id.0,
            from_disk: local.contact.disk_id,
            from_address: local.contact.address.clone(),
        };
        tokio::select! {
            biased;
            result = &mut call => return classify_end(result),
            sent = request_tx.send(request) => {
                // The RPC owns the receiver, so a failed send means that the RPC has finished.
                // Await it to find out why.
                if sent.is_err() {
                    return classify_end((&mut call).await);
                }
            }
        }
    }

    drop(request_tx);
    // Give the remaining messages a moment to be delivered. Errors are ignored because Raft
    // tolerates message loss.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, call).await;
    Ok(StreamEnd::Closed)
}

/// Encodes `first` and any queued messages, up to the batch limits.
fn collect_batch(first: Message, queue: &mut mpsc::Receiver<Message>) -> Vec<Bytes> {
    let mut batch_bytes = 0;
    let mut messages = Vec::new();
    let mut next = Some(first);
    while let Some(message) = next {
        let message = Bytes::from(message.encode_to_vec());
        batch_bytes += message.len();
        messages.push(message);
        let has_room = batch_bytes < BATCH_BYTES_TARGET && messages.len() < BATCH_MESSAGES_MAX;
        next = if has_room {
            queue.try_recv().ok()
        } else {
            None
        };
    }
    messages
}
