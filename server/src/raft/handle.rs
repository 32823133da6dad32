//! The client of the Raft thread: propose, dry run, linearizable read, local read.

use std::slice;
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

/// How long a request waits for a leader: one and a half elections. Clients wait longer, so that
/// they get the answer.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an accepted proposal may take to be committed and applied here.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a linearizable read may take.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a linearizable read of the revision may take: a little more than an election. Every
/// command of an operator begins with it. The client must get the error while it still has time to
/// ask another replica.
const REVISION_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Pause between two attempts to propose. It is short, because an election takes little time.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// Maximum weight of callers' requests in the queue: a few rounds. More would wait too long.
pub(super) const CALLER_INPUTS_MAX: usize = 3_072;

/// Reads of the registry that run at once. More would take processor time from messages of Raft and
/// keepalives.
pub(super) const READS_MAX: usize = 2;

mod health;
mod leadership;
mod members;
pub mod sender;
mod step;

/// A handle of the Raft thread. Cheap to clone. The thread ends when the last handle is dropped.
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
    pub(super) reads: Arc<Semaphore>,
    pub(super) peers: Peers,
    pub(super) shared: Arc<Shared>,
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

    /// The id of this replica.
    pub fn id(&self) -> ReplicaId {
        self.inner.identity.replica()
    }

    /// The id of this replica's data directory: a random number.
    pub fn disk_id(&self) -> u64 {
        self.inner.identity.disk_id
    }

    /// The id of the cluster: a hash of its founders.
    pub fn cluster_id(&self) -> u64 {
        self.inner.identity.cluster_id
    }

    /// The status of this replica after its last round.
    pub fn status(&self) -> watch::Receiver<ConsensusStatus> {
        self.inner.status.clone()
    }

    /// The time to write and sync each record of the log.
    pub(crate) fn sync_times(&self) -> &SyncTimes {
        &self.inner.sync_times
    }

    /// The time from each proposal of this replica until it is applied here.
    pub(crate) fn commit_seconds(&self) -> Histogram {
        self.inner.commit_seconds.clone()
    }

    /// Whether the registry of this replica may be outdated: no leader is known, or the process was
    /// paused for so long that another leader may have been elected.
    pub fn may_be_stale(&self) -> bool {
        let detector = &self.inner.shared.stall_detector;
        detector.is_stalled(std::time::Instant::now()) || !self.inner.status.borrow().has_leader()
    }

    /// The time since the Raft thread ended its last round. It is short unless the disk blocks.
    pub(crate) fn since_last_round(&self) -> Duration {
        let detector = &self.inner.shared.stall_detector;
        detector.since_last_round(std::time::Instant::now())
    }

    /// Proposes a command, whichever replica leads, and waits until it is applied here. So the
    /// caller reads its own write from this replica.
    ///
    /// # Errors
    ///
    /// See [`ProposeError`]. After [`ProposeError::Unknown`] the command may have taken effect.
    /// After any other error it has not.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        let results = self.propose_many(slice::from_ref(&command)).await?;
        results
            .into_iter()
            .next()
            .unwrap_or_else(|| Err(self.stopped()))
    }

    /// As [`Handle::propose`], for up to `COMMANDS_MAX` commands. Each has a result of its own.
    pub async fn propose_many(
        &self,
        commands: &[Command],
    ) -> Result<Vec<Result<Outcome, ProposeError>>, ProposeError> {
        let priority = Priority::from_commands(commands);
        if priority == Priority::Normal {
            self.check_capacity(commands.len())?;
        }

        let commands = commands
            .iter()
            .map(|command| self.encode(command))
            .collect::<Result<Vec<Bytes>, _>>()?;

        let started = Instant::now();
        let deadline = started + LEADER_TIMEOUT;
        // Each result is a refusal until a leader has accepted the command.
        let rejected = |_| Err(ProposeError::NotLeader { leader: None });
        let mut results: Vec<_> = commands.iter().map(rejected).collect();
        // The positions of the commands that no leader has accepted yet.
        let mut unaccepted: Vec<usize> = (0..commands.len()).collect();

        let error = loop {
            let batch = unaccepted
                .iter()
                .map(|position| commands[*position].clone())
                .collect();
            let responses = match self.submit(batch, priority, deadline).await {
                Ok(responses) => responses,
                Err(error) => break error,
            };
            for (position, response) in unaccepted.iter().zip(responses) {
                results[*position] = response;
            }

            // After `NotLeader` a command has had no effect, so it is safe to propose it again to
            // the next leader.
            unaccepted.retain(|position| {
                matches!(results[*position], Err(ProposeError::NotLeader { .. }))
            });
            if unaccepted.is_empty() {
                let seconds = started.elapsed().as_secs_f64();
                self.inner.commit_seconds.observe(seconds);
                return Ok(results);
            }

            if Instant::now() >= deadline {
                break self.unavailable();
            }
            sleep(RETRY_BACKOFF).await;
        };

        // If some commands have a result already, the error applies only to the others.
        if unaccepted.len() == commands.len() {
            return Err(error);
        }
        for position in unaccepted {
            results[position] = Err(error.clone());
        }
        Ok(results)
    }

    /// Proposes a command that expires leases, if this replica leads. It does not wait behind the
    /// proposals of callers, and is not refused under overload.
    ///
    /// # Errors
    ///
    /// When this replica does not lead, or the result is not known. The lessor proposes it again.
    pub async fn propose_expiry(&self, command: &Command) -> Result<Outcome, ProposeError> {
        let (reply, response) = oneshot::channel();
        self.queue(
            Input::ExpireLeases(self.encode(command)?, reply),
            Priority::High,
        )?;
        let deadline = Instant::now() + OUTCOME_TIMEOUT;
        self.await_outcome(deadline, response).await
    }

    /// The outcome that a command would have now, on a state no older than this call. Changes
    /// nothing.
    pub async fn dry_run(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.operator_read_barrier().await?;
        self.read(move |registry| registry.plan(&command))
            .await?
            .map_err(ProposeError::Rejected)
    }

    /// Waits until this replica has applied everything that was committed before the call. Returns
    /// the index that is applied.
    pub async fn read_barrier(&self) -> Result<u64, ProposeError> {
        self.barrier(Priority::Normal).await
    }

    /// As [`Handle::read_barrier`], for a request of an operator. Instances and callers cannot use
    /// up its capacity.
    pub async fn operator_read_barrier(&self) -> Result<u64, ProposeError> {
        self.barrier(Priority::High).await
    }

    async fn barrier(&self, priority: Priority) -> Result<u64, ProposeError> {
        let (reply, response) = oneshot::channel();
        self.queue(Input::Read(reply), priority)?;
        match timeout(READ_TIMEOUT, response).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(self.stopped()),
            Err(_) => Err(self.unavailable()),
        }
    }

    /// The revision of the registry, no older than any change that was acknowledged before the
    /// call.
    pub async fn revision(&self) -> Result<u64, ProposeError> {
        match timeout(REVISION_TIMEOUT, self.operator_read_barrier()).await {
            Ok(result) => result,
            Err(_) => Err(self.unavailable()),
        }
    }

    /// The registry as this replica has applied it, with every change that was acknowledged here
    /// before the call. This copy does not change.
    pub fn registry(&self) -> Registry {
        self.inner.registry.borrow().clone()
    }

    /// Reads the registry on a thread for blocking work. At most `READS_MAX` reads run at once, the
    /// others wait. Neither consensus nor the tasks that carry its messages wait for a read.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Registry) -> T + Send + 'static,
    ) -> Result<T, ProposeError> {
        let permit = Arc::clone(&self.inner.reads).acquire_owned().await;
        let registry = self.registry();
        // A blocking read continues when its caller has given up. So the closure owns the permit:
        // otherwise abandoned reads would not count against the limit.
        let done = spawn_blocking(move || {
            let _permit = permit;
            read(&registry)
        });
        done.await.map_err(|_| self.stopped())
    }

    /// Checks that this number of changes of instances would be accepted now. Called before a
    /// request is parsed. Otherwise an overloaded replica would spend its time on requests that it
    /// refuses.
    pub fn check_capacity(&self, changes: usize) -> Result<(), ProposeError> {
        let waiting = self.inner.shared.caller_inputs.load(Ordering::Relaxed);
        if waiting + changes <= CALLER_INPUTS_MAX {
            Ok(())
        } else {
            Err(overloaded())
        }
    }

    /// Stops the replica. A leader transfers its leadership first, if another replica can lead.
    /// Returns when the files are closed.
    pub async fn shutdown(&self) {
        let mut input = Input::Stop;
        while let Err(TrySendError::Full(returned)) = self.inner.inputs.try_send(input) {
            input = returned;
            sleep(RETRY_BACKOFF).await;
        }
        self.inner.stopped.cancelled().await;
    }

    /// Proposes commands through this replica's own Raft node, once a leader is known, and waits
    /// for the results. After [`ProposeError::NotLeader`] a command may be proposed again.
    async fn submit(
        &self,
        commands: Vec<Bytes>,
        priority: Priority,
        leader_deadline: Instant,
    ) -> Result<Vec<Result<Outcome, ProposeError>>, ProposeError> {
        self.await_leader(leader_deadline).await?;

        let mut proposals = Vec::with_capacity(commands.len());
        let mut responses = Vec::with_capacity(commands.len());
        for command in commands {
            let (reply, response) = oneshot::channel();
            proposals.push((command, reply));
            responses.push(response);
        }

        let input = match priority {
            Priority::Normal => Input::Propose(proposals),
            Priority::High => Input::ProposePriority(proposals),
        };
        self.queue(input, priority)?;

        let deadline = Instant::now() + OUTCOME_TIMEOUT;
        let mut results = Vec::with_capacity(responses.len());
        for response in responses {
            match self.await_outcome(deadline, response).await {
                // The Raft thread gives these errors to all commands of an input or to none, so the
                // first one stands for the whole batch.
                Err(error @ (ProposeError::Overloaded { .. } | ProposeError::Halted { .. })) => {
                    return Err(error);
                }
                result => results.push(result),
            }
        }
        Ok(results)
    }

    /// Waits for the result of one proposal. After the deadline the result is unknown, because the
    /// command may still be committed.
    async fn await_outcome(
        &self,
        deadline: Instant,
        response: oneshot::Receiver<Result<ProposalResult, ProposeError>>,
    ) -> Result<Outcome, ProposeError> {
        match timeout_at(deadline, response).await {
            Ok(Ok(response)) => {
                let ProposalResult { index, result } = response?;
                // The index links the caller's span to the proposal's span on the Raft thread.
                tracing::debug!(index, "proposal completed");
                result.map_err(ProposeError::Rejected)
            }
            // The channel was dropped without an answer, so the Raft thread has stopped before it
            // took the request from the queue.
            Ok(Err(_)) => Err(self.stopped()),
            Err(_) => Err(ProposeError::Unknown {
                reason: format!(
                    "it was not committed within {} s",
                    OUTCOME_TIMEOUT.as_secs()
                ),
            }),
        }
    }

    /// Encodes a command for the log, if every replica can apply it.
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
        let found = async {
            // The guard must not outlive this block: it cannot cross an await.
            let found = status.wait_for(is_decided).await;
            found.is_ok_and(|status| status.fatal.is_none())
        };
        match timeout_at(deadline, found).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(self.stopped()),
            Err(_) => Err(self.unavailable()),
        }
    }

    /// Passes an input to the Raft thread without waiting. Refuses the input if the queue, or the
    /// share of it that `priority` may use, is full.
    fn queue(&self, input: Input, priority: Priority) -> Result<(), ProposeError> {
        let waiting = &self.inner.shared.caller_inputs;
        let weight = input.weight();
        // The weight is added before the check, so that concurrent callers cannot all take the same
        // free room. It is subtracted again below if the input is not queued.
        let before = waiting.fetch_add(weight, Ordering::Relaxed);
        let queued = if weight == 0 || before + weight <= priority.permits(CALLER_INPUTS_MAX) {
            self.inner.inputs.try_send(input)
        } else {
            Err(TrySendError::Full(input))
        };

        queued.map_err(|error| {
            waiting.fetch_sub(weight, Ordering::Relaxed);
            match error {
                TrySendError::Full(_) => overloaded(),
                TrySendError::Disconnected(_) => self.stopped(),
            }
        })
    }

    fn stopped(&self) -> ProposeError {
        ProposeError::Stopped {
            reason: self.stop_reason(),
        }
    }

    fn not_delivered(&self) -> DeliverError {
        DeliverError::Stopped {
            reason: self.stop_reason(),
        }
    }

    fn stop_reason(&self) -> String {
        let fatal = self.inner.status.borrow().fatal.clone();
        fatal.unwrap_or_else(|| "it is shutting down".to_owned())
    }

    /// The error for a missing quorum. It names the members that do not answer.
    fn unavailable(&self) -> ProposeError {
        let peers = &self.inner.peers;
        let status = self.inner.status.borrow().clone();
        let table = peers.table().borrow().clone();

        let unresponsive: Vec<String> = peers
            .ids()
            .into_iter()
            .filter(|id| !table.get(id).is_some_and(PeerState::is_responsive))
            .map(|id| id.to_string())
            .collect();
        let others = match unresponsive.as_slice() {
            [] => format!("the replicas elect a leader in term {}", status.term),
            [id] => format!("replica {id} does not answer"),
            several => format!("replicas {} do not answer", several.join(", ")),
        };

        let reason = match &status.halted {
            Some(reason) => format!("{others}; replica {}: {reason}", status.id),
            None => others,
        };
        ProposeError::Unavailable { reason }
    }
}

fn overloaded() -> ProposeError {
    ProposeError::Overloaded {
        reason: "this replica has too many requests waiting".to_owned(),
    }
}
