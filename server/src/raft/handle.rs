//! The async interface to the Raft thread, for proposals, dry runs, and linearizable and local
//! reads.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::Duration;

use bytes::Bytes;
use prometheus_client::metrics::histogram::Histogram;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use trimtab_registry::command::Command;
use trimtab_registry::outcome::Outcome;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::state::Registry;

use super::entry::{COMMAND_BYTES_MAX, decode_command, encode_command};
use super::error::{DeliverError, ProposeError};
use super::status::ConsensusStatus;
use crate::raft::health::Health;
use crate::raft::raft_loop::Shared;
use crate::raft::request::{Input, Priority, ProposalResult};
use crate::raft::storage::records::Identity;
use crate::raft::storage::sync_times::SyncTimes;
use crate::raft::transport::Peers;
use crate::raft::transport::heartbeat::PeerState;

/// How long a request waits for a leader, roughly the time for one and a half elections. This is
/// shorter than client timeouts, so that clients receive a no-quorum error instead of timing out.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for an accepted proposal to be committed and applied locally.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a linearizable read.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for a linearizable revision read, slightly longer than an election.
///
/// Every operator command starts with this read. The timeout is short so that the client still has
/// time to try another replica.
const REVISION_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Backoff between proposal attempts. Kept short because elections finish quickly.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// Maximum total weight of queued client requests (see `Input::weight`). The Raft thread can
/// process this much in a few rounds, which keeps queueing delay short.
pub(super) const CLIENT_WEIGHT_MAX: usize = 3_072;

/// Maximum number of concurrent registry reads, which leaves CPU time for Raft messages and
/// keepalives.
pub(super) const READS_MAX: usize = 2;

mod health;
mod leadership;
pub mod members;
pub mod sender;
mod step;

/// A cheaply cloneable handle to the Raft thread, which exits when the last handle is dropped.
#[derive(Clone, Debug)]
pub struct Handle {
    inner: Arc<Inner>,
}

#[derive(Debug)]
pub(super) struct Inner {
    pub(super) identity: Identity,
    pub(super) inputs: SyncSender<Input>,
    pub(super) status: watch::Receiver<ConsensusStatus>,
    pub(super) registry: watch::Receiver<Registry>,
    /// Limits concurrent registry reads to [`READS_MAX`].
    pub(super) reads: Arc<Semaphore>,
    pub(super) peers: Peers,
    pub(super) shared: Arc<Shared>,
    /// Canceled once the Raft thread has exited.
    pub(super) stopped: CancellationToken,
    pub(super) health: watch::Sender<Health>,
    pub(super) sync_times: Arc<SyncTimes>,
    pub(super) commit_seconds: Histogram,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.shared.is_abandoned.store(true, Ordering::Relaxed);
    }
}

impl Handle {
    pub(super) fn new(inner: Inner) -> Self {
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Returns this replica's ID.
    pub fn id(&self) -> ReplicaId {
        self.inner.identity.replica()
    }

    /// Returns the random ID that identifies this replica's data directory.
    pub fn disk_id(&self) -> u64 {
        self.inner.identity.disk_id
    }

    /// Returns the cluster ID, which is a hash of the initial members.
    pub fn cluster_id(&self) -> u64 {
        self.inner.identity.cluster_id
    }

    /// Subscribes to this replica's status, which is updated after each round.
    pub fn status(&self) -> watch::Receiver<ConsensusStatus> {
        self.inner.status.clone()
    }

    /// Returns write and sync latencies for the write-ahead log.
    pub(crate) fn sync_times(&self) -> &SyncTimes {
        &self.inner.sync_times
    }

    /// Returns a histogram of the time from proposing a command to applying it locally.
    pub(crate) fn commit_seconds(&self) -> Histogram {
        self.inner.commit_seconds.clone()
    }

    /// Returns whether the local registry may be stale. That's the case if no leader is known, or
    /// if this process stalled for long enough that the other replicas could have elected a new
    /// leader.
    pub fn may_be_stale(&self) -> bool {
        let detector = &self.inner.shared.stall_detector;
        detector.is_stalled(std::time::Instant::now()) || !self.inner.status.borrow().has_leader()
    }

    /// Returns the time since the Raft thread last completed a round. A large value usually means
    /// that it's blocked on the disk.
    pub(crate) fn since_last_round(&self) -> Duration {
        let detector = &self.inner.shared.stall_detector;
        detector.since_last_round(std::time::Instant::now())
    }

    /// Proposes a command and waits until it's applied locally.
    ///
    /// This works on any replica, and subsequent reads from the same replica observe the write.
    ///
    /// # Errors
    ///
    /// After [`ProposeError::Unknown`], the command may have taken effect. Any other error means
    /// that it hasn't.
    ///
    /// # Cancel safety
    ///
    /// The command may still be applied if the future is dropped.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        let priority = Priority::from_command(&command);
        if priority == Priority::Normal {
            self.check_capacity()?;
        }
        let command = self.encode(&command)?;

        let started = Instant::now();
        let deadline = started + LEADER_TIMEOUT;
        loop {
            self.await_leader(deadline).await?;
            let response = self.submit(command.clone(), priority)?;

            match self
                .await_outcome(Instant::now() + OUTCOME_TIMEOUT, response)
                .await
            {
                // The command had no effect, so it's safe to retry with the next leader.
                Err(ProposeError::NotLeader { .. }) => {}
                Err(error @ (ProposeError::Overloaded { .. } | ProposeError::Halted { .. })) => {
                    return Err(error);
                }
                result => {
                    let seconds = started.elapsed().as_secs_f64();
                    self.inner.commit_seconds.observe(seconds);
                    return result;
                }
            }

            if Instant::now() >= deadline {
                return Err(self.unavailable_error());
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Proposes a lease expiry command. Expiries go ahead of client proposals and are exempt from
    /// the overload limits for clients.
    ///
    /// # Errors
    ///
    /// Returns an error if this replica isn't the leader or the outcome is unknown. The lessor is
    /// responsible for retrying.
    pub async fn propose_expiry(&self, command: &Command) -> Result<Outcome, ProposeError> {
        let (reply, response) = oneshot::channel();
        self.queue(
            Input::ExpireLeases(self.encode(command)?, reply),
            Priority::High,
        )?;
        let deadline = Instant::now() + OUTCOME_TIMEOUT;
        self.await_outcome(deadline, response).await
    }

    /// Evaluates a command against up-to-date state and returns its outcome without applying it.
    pub async fn dry_run(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.operator_read_barrier().await?;
        self.read(move |registry| registry.plan(&command))
            .await?
            .map_err(ProposeError::Rejected)
    }

    /// Waits until this replica has applied everything committed before the call, and returns the
    /// applied index.
    pub async fn read_barrier(&self) -> Result<u64, ProposeError> {
        self.barrier(Priority::Normal).await
    }

    /// Like [`Handle::read_barrier`], but can use queue capacity reserved for operators.
    pub async fn operator_read_barrier(&self) -> Result<u64, ProposeError> {
        self.barrier(Priority::High).await
    }

    async fn barrier(&self, priority: Priority) -> Result<u64, ProposeError> {
        let (reply, response) = oneshot::channel();
        self.queue(Input::Read(reply), priority)?;
        match timeout(READ_TIMEOUT, response).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(self.stopped_error()),
            Err(_) => Err(self.unavailable_error()),
        }
    }

    /// Returns a registry revision that includes every change acknowledged before the call.
    pub async fn revision(&self, priority: Priority) -> Result<u64, ProposeError> {
        match timeout(REVISION_TIMEOUT, self.barrier(priority)).await {
            Ok(result) => result,
            Err(_) => Err(self.unavailable_error()),
        }
    }

    /// Returns a point-in-time copy of the local registry, including every change that this replica
    /// has acknowledged.
    pub fn registry(&self) -> Registry {
        self.inner.registry.borrow().clone()
    }

    /// Runs `read` against the local registry on the blocking thread pool.
    ///
    /// At most `READS_MAX` reads run concurrently, and the rest wait. Reads never block consensus
    /// or its transport.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Registry) -> T + Send + 'static,
    ) -> Result<T, ProposeError> {
        let permit = Arc::clone(&self.inner.reads).acquire_owned().await;
        let registry = self.registry();
        // The closure owns the permit because a blocking read keeps running after its future is
        // dropped, and must still count against the limit.
        let task = spawn_blocking(move || {
            let _permit = permit;
            read(&registry)
        });
        task.await.map_err(|_| self.stopped_error())
    }

    /// Checks that the queue has room for an instance change.
    ///
    /// Call this before parsing a request, so that an overloaded replica doesn't waste time on
    /// requests it will reject.
    pub fn check_capacity(&self) -> Result<(), ProposeError> {
        let queued_weight = self
            .inner
            .shared
            .queued_client_weight
            .load(Ordering::Relaxed);
        if queued_weight < CLIENT_WEIGHT_MAX {
            Ok(())
        } else {
            Err(overloaded_error())
        }
    }

    /// Stops the replica and waits for its files to be closed. A leader first transfers leadership,
    /// if there's another voter.
    pub async fn shutdown(&self) {
        let mut input = Input::Stop;
        while let Err(TrySendError::Full(returned)) = self.inner.inputs.try_send(input) {
            input = returned;
            sleep(RETRY_BACKOFF).await;
        }
        self.inner.stopped.cancelled().await;
    }

    /// Queues a command for the Raft thread, and returns the channel that receives its result.
    fn submit(
        &self,
        command: Bytes,
        priority: Priority,
    ) -> Result<oneshot::Receiver<Result<ProposalResult, ProposeError>>, ProposeError> {
        let (reply, response) = oneshot::channel();
        let input = match priority {
            Priority::Normal => Input::Propose(command, reply),
            Priority::High => Input::ProposePriority(command, reply),
        };
        self.queue(input, priority)?;
        Ok(response)
    }

    /// Waits for a proposal's result. A timeout is reported as an unknown outcome, since the
    /// command may still commit.
    async fn await_outcome(
        &self,
        deadline: Instant,
        response: oneshot::Receiver<Result<ProposalResult, ProposeError>>,
    ) -> Result<Outcome, ProposeError> {
        match timeout_at(deadline, response).await {
            Ok(Ok(response)) => {
                let ProposalResult { index, result } = response?;
                // Log the entry's index, so that this request's trace can be matched with the
                // proposal's span on the Raft thread.
                tracing::debug!(index, "proposal completed");
                result.map_err(ProposeError::Rejected)
            }
            // A dropped reply channel means that the Raft thread stopped before dequeuing the
            // request.
            Ok(Err(_)) => Err(self.stopped_error()),
            Err(_) => Err(ProposeError::Unknown {
                reason: format!(
                    "it was not committed within {} s",
                    OUTCOME_TIMEOUT.as_secs()
                ),
            }),
        }
    }

    /// Encodes a command after checking that every replica will be able to apply it.
    fn encode(&self, command: &Command) -> Result<Bytes, ProposeError> {
        self.inner
            .registry
            .borrow()
            .check_cluster_version(command)
            .map_err(ProposeError::Rejected)?;

        let bytes = encode_command(command);
        if bytes.len() > COMMAND_BYTES_MAX {
            return Err(ProposeError::TooLarge {
                bytes: bytes.len(),
                max: COMMAND_BYTES_MAX,
            });
        }

        // A committed command that cannot be decoded would stop every replica.
        decode_command(&bytes)?;
        Ok(bytes)
    }

    async fn await_leader(&self, deadline: Instant) -> Result<(), ProposeError> {
        let mut status = self.inner.status.clone();
        let is_decided =
            |status: &ConsensusStatus| status.leader().is_some() || status.fatal.is_some();
        let result = timeout_at(deadline, status.wait_for(is_decided)).await;
        // Drop the watch guard first, because building an error borrows the status again.
        let is_running = result
            .map(|status| status.is_ok_and(|status| status.fatal.is_none()))
            .map_err(|_elapsed| self.unavailable_error())?;
        if is_running {
            Ok(())
        } else {
            Err(self.stopped_error())
        }
    }

    /// Queues an input for the Raft thread without blocking. Fails if the queue has no capacity
    /// left for `priority`.
    fn queue(&self, input: Input, priority: Priority) -> Result<(), ProposeError> {
        let queued_weight = &self.inner.shared.queued_client_weight;
        let weight = input.weight();
        // Add this input's weight before checking the total, so that concurrent requests can't
        // claim the same capacity. The weight is subtracted again if the input can't be queued.
        let prior_weight = queued_weight.fetch_add(weight, Ordering::Relaxed);
        let capacity = priority.queue_capacity(CLIENT_WEIGHT_MAX);
        let has_room = weight == 0 || prior_weight + weight <= capacity;
        let queued = if has_room {
            self.inner.inputs.try_send(input)
        } else {
            Err(TrySendError::Full(input))
        };

        queued.map_err(|error| {
            queued_weight.fetch_sub(weight, Ordering::Relaxed);
            match error {
                TrySendError::Full(_) => overloaded_error(),
                TrySendError::Disconnected(_) => self.stopped_error(),
            }
        })
    }

    fn stopped_error(&self) -> ProposeError {
        ProposeError::Stopped {
            reason: self.stop_reason(),
        }
    }

    fn not_delivered_error(&self) -> DeliverError {
        DeliverError::Stopped {
            reason: self.stop_reason(),
        }
    }

    fn stop_reason(&self) -> String {
        let fatal = self.inner.status.borrow().fatal.clone();
        fatal.unwrap_or_else(|| "shutting down".to_owned())
    }

    /// Builds a no-quorum error that lists the unresponsive members.
    fn unavailable_error(&self) -> ProposeError {
        let peers = &self.inner.peers;
        let status = self.inner.status.borrow().clone();
        let table = peers.table().borrow().clone();

        let unresponsive: Vec<String> = peers
            .ids()
            .into_iter()
            .filter(|id| !table.get(id).is_some_and(PeerState::is_responsive))
            .map(|id| id.to_string())
            .collect();
        let cause = match unresponsive.as_slice() {
            [] => format!("a leader election is in progress (term {})", status.term),
            [id] => format!("replica {id} is not responding"),
            several => format!("replicas {} are not responding", several.join(", ")),
        };

        let reason = match &status.halted {
            Some(reason) => format!("{cause}; replica {}: {reason}", status.id),
            None => cause,
        };
        ProposeError::Unavailable { reason }
    }
}

fn overloaded_error() -> ProposeError {
    ProposeError::Overloaded {
        reason: "this replica has too many pending requests".to_owned(),
    }
}
