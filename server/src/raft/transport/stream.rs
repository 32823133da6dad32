//! The stream of Raft messages to one peer: bounded, in order, reconnecting.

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
use super::{LocalReplica, Member, Peer, Peers, Report, snapshot_sender};
use crate::raft::transport::probe::has_process_exited;

/// Maximum number of Raft messages that wait for one peer: several times what Raft keeps in flight.
/// A peer that is further behind needs newer messages.
const STREAM_MESSAGES_MAX: usize = 1_024;

/// Messages are collected up to this size for one request. The last one may exceed it.
pub const BATCH_BYTES_MAX: usize = 1 << 20;

const BATCH_MESSAGES_MAX: usize = 256;

/// Requests that wait for the connection. Few, so that a stalled connection fills the stream soon.
const QUEUED_REQUESTS_MAX: usize = 2;

/// Pauses between attempts to connect. The first is short, because a restarted replica is back
/// soon. Each pause lasts a random time, between half and all of this, so that peers do not connect
/// at the same time.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// A stream that lived this long had a working connection. It is longer than it takes to detect a
/// silent peer. Otherwise each attempt to reach a silent peer would be logged as a new outage.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(6);

/// How long a closing stream waits until the peer has taken the last messages.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Pause before the end of a snapshot is reported again.
const REPORT_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Up to this number of tasks are woken directly. That is as fast as from within the runtime.
const INLINE_WAKEUPS_MAX: usize = 1;

/// Receives reports of lost messages and ended snapshots. Returns whether it accepted the report.
pub(super) type ReportFn = Arc<dyn Fn(Report) -> bool + Send + Sync>;

/// The streams to all peers. When it is dropped, each stream sends its remaining messages and ends.
pub struct PeerStreams {
    peers: Peers,
    reports: ReportFn,
    streams: HashMap<ReplicaId, PeerStream>,
    /// The value of `Peers::changes` when `streams` were updated last.
    changes: u64,
}

struct PeerStream {
    peer: Peer,
    messages: mpsc::Sender<Message>,
    /// One snapshot at a time. A second one would only wait for the first.
    snapshot_in_flight: Arc<AtomicBool>,
}

impl PeerStreams {
    pub(super) fn new(peers: Peers, reports: ReportFn) -> Self {
        Self {
            changes: peers.changes(),
            peers,
            reports,
            streams: HashMap::new(),
        }
    }

    /// Replaces the members, and closes the streams to removed ones.
    pub fn set_members(&mut self, members: impl Iterator<Item = (ReplicaId, Member)>) {
        self.peers.set_members(members);
        self.close_outdated();
    }

    /// Sends a message to its receiver. If the stream is full, the message is dropped and reported.
    /// Snapshots use another connection, and their end is reported.
    pub fn send(&mut self, message: Message) {
        if self.changes != self.peers.changes() {
            self.close_outdated();
        }

        let id = ReplicaId(message.to);
        let stream = match self.streams.entry(id) {
            Entry::Occupied(stream) => stream.into_mut(),
            Entry::Vacant(vacant) => {
                let Some(peer) = self.peers.recipient(id) else {
                    tracing::debug!(peer = id.0, "message for an unknown replica dropped");
                    return;
                };
                vacant.insert(open(&self.peers, peer, &self.reports))
            }
        };

        if message.snapshot.is_some() {
            send_snapshot(&self.peers, stream, &self.reports, message);
            return;
        }
        if stream.messages.try_send(message).is_err() {
            // If the task of the stream has panicked, the next message starts a new one.
            if stream.messages.is_closed() {
                self.streams.remove(&id);
            }
            (self.reports)(Report::Unreachable(id));
        }
    }

    /// Wakes `tasks` tasks. From a thread outside the runtime, each wake costs a system call or
    /// waits for a shared lock. Within the runtime only the first one does, and the tasks'
    /// responses are written together.
    pub(crate) fn wake_on_runtime(&self, tasks: usize, wake: impl FnOnce() + Send + 'static) {
        if tasks > INLINE_WAKEUPS_MAX {
            self.peers.inner.runtime.spawn(async move { wake() });
        } else {
            wake();
        }
    }

    /// Closes streams to replicas that were removed or moved, or that have new connections.
    fn close_outdated(&mut self) {
        self.changes = self.peers.changes();
        let peers = &self.peers;
        self.streams.retain(|id, stream| {
            let now = peers.recipient(*id);
            now.is_some_and(|now| now.is_same(&stream.peer))
        });
    }
}

fn open(peers: &Peers, peer: Peer, reports: &ReportFn) -> PeerStream {
    let (messages, queue) = mpsc::channel(STREAM_MESSAGES_MAX);
    let task = keep_open(
        peers.local().clone(),
        peer.clone(),
        queue,
        Arc::clone(reports),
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

fn send_snapshot(peers: &Peers, stream: &PeerStream, reports: &ReportFn, message: Message) {
    let local = peers.local().clone();
    let peer = stream.peer.clone();
    let reports = Arc::clone(reports);
    let in_flight = Arc::clone(&stream.snapshot_in_flight);

    peers.inner.runtime.spawn(async move {
        // A second snapshot is reported as failed while the first one is being sent.
        let arrived = if in_flight.swap(true, Ordering::AcqRel) {
            false
        } else {
            let sent = snapshot_sender::send(&local, &peer, message).await;
            in_flight.store(false, Ordering::Release);
            if let Err(error) = &sent {
                tracing::warn!(peer = peer.id.0, %error, "snapshot not delivered");
            }
            sent.is_ok()
        };

        // Raft sends nothing to this peer until it gets this report.
        let ended = Report::SnapshotFinished {
            peer: peer.id,
            arrived,
        };
        while !reports(ended) {
            tokio::time::sleep(REPORT_RETRY_INTERVAL).await;
        }
    });
}

/// Keeps a stream open until it is closed. After each break it reports the loss, pauses, and drops
/// outdated messages.
async fn keep_open(
    local: LocalReplica,
    peer: Peer,
    mut queue: mpsc::Receiver<Message>,
    reports: ReportFn,
) {
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    let mut is_outage_logged = false;

    // The connection is opened only when there is a message.
    while let Some(first) = queue.recv().await {
        let opened = Instant::now();
        tracing::debug!("opening Raft stream");
        let ended = stream(&local, &peer, first, &mut queue).await;
        tracing::debug!(
            error = ended.as_ref().err().map(tracing::field::display),
            "Raft stream ended"
        );
        if matches!(ended, Ok(StreamEnd::Closed)) {
            return;
        }

        // The last messages may be lost with the stream. The report makes Raft check what the peer
        // has before it sends more entries.
        reports(Report::Unreachable(peer.id));
        let error = match ended {
            Err(error) => error,
            // The peer has asked for a new connection, which is no outage.
            Ok(_) => {
                tokio::time::sleep(BACKOFF_MIN).await;
                continue;
            }
        };

        // The peer's process is probed only after a connection was lost. If no connection was made,
        // there was no process that could have just ended.
        if matches!(error, PeerError::Lost { .. }) {
            tokio::spawn(report_if_exited(peer.clone(), Arc::clone(&reports)));
        }

        if opened.elapsed() >= BACKOFF_RESET_AFTER {
            backoff.reset();
            is_outage_logged = false;
        }
        // The loss is logged once per outage, not once per attempt.
        if !is_outage_logged {
            tracing::warn!(peer = peer.id.0, error = %error, "connection to a replica lost");
            is_outage_logged = true;
        }

        let delay = backoff.next(&mut rand::rng());
        tokio::time::sleep(delay).await;

        // The messages that were queued during the pause are outdated. Raft sends again what still
        // matters.
        while queue.try_recv().is_ok() {}
    }
}

/// After a broken connection: reports whether the peer's process has ended.
async fn report_if_exited(peer: Peer, reports: ReportFn) {
    if has_process_exited(&peer.contact.address).await {
        reports(Report::ProcessExited(peer.id));
    }
}

/// How a stream ended without an error.
enum StreamEnd {
    /// This replica has closed the stream.
    Closed,
    /// The peer wants a new connection, with the newest certificate.
    Renew,
}

/// Sends messages on one stream until it breaks or is closed.
async fn stream(
    local: &LocalReplica,
    peer: &Peer,
    first: Message,
    queue: &mut mpsc::Receiver<Message>,
) -> Result<StreamEnd, PeerError> {
    let (requests, stream) = mpsc::channel(QUEUED_REQUESTS_MAX);
    let mut client = peer.raft.clone();
    let call = client.raft(ReceiverStream::new(stream));
    tokio::pin!(call);
    let ended = |result: Result<_, tonic::Status>| match result {
        Err(status) => Err(classify(peer.id, &peer.contact.address, status)),
        Ok(_) => Ok(StreamEnd::Renew),
    };

    let mut next = Some(first);
    loop {
        let message = match next.take() {
            Some(message) => message,
            None => tokio::select! {
                biased;
                result = &mut call => return ended(result),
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
            result = &mut call => return ended(result),
            sent = requests.send(request) => {
                // The call owns the receiver of the requests. So a failed send means that the call
                // has ended, and its result has the reason.
                if sent.is_err() {
                    return ended((&mut call).await);
                }
            }
        }
    }

    drop(requests);
    // Give the peer a moment to take the last messages. The result is ignored, because Raft
    // tolerates their loss.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, call).await;
    Ok(StreamEnd::Closed)
}

/// Encodes `first` and the messages behind it, up to the limits of one request.
fn collect_batch(first: Message, queue: &mut mpsc::Receiver<Message>) -> Vec<Bytes> {
    let mut size = 0;
    let mut messages = Vec::new();
    let mut next = Some(first);
    while let Some(message) = next {
        let message = Bytes::from(message.encode_to_vec());
        size += message.len();
        messages.push(message);
        let has_room = size < BATCH_BYTES_MAX && messages.len() < BATCH_MESSAGES_MAX;
        next = if has_room {
            queue.try_recv().ok()
        } else {
            None
        };
    }
    messages
}
