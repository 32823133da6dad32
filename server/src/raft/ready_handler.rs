//! Drives the Raft node by persisting, sending and applying its output.
//!
//! The handler has no thread or clock of its own, and is given each round's inputs and ticks. A
//! round's proposals are batched into one write and one sync. A leader sends entries in parallel
//! with its own sync, while all other messages wait for the sync to finish.
//!
//! Results are returned on each input's reply channel, messages go to the [`Transport`], and
//! applied changes go to the [`ApplyListener`]. If the disk fails, the replica halts until the
//! disk recovers (see `storage_failure`).

use std::sync::Arc;

use bytes::Bytes;
use raft::SnapshotStatus;
use raft::eraftpb::HardState;
use tokio::sync::watch;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::state::Registry;

use super::config::ReplicaConfig;
use super::entry::ProposalId;
use super::error::{FatalError, ProposeError};
use super::membership::Record;
use super::status::{ConsensusStatus, Role};
use crate::raft::apply_listener::ApplyListener;
use crate::raft::conf_change::{Change, ChangeError, ChangeProposal};
use crate::raft::node::Replica;
use crate::raft::pending_proposals::PendingProposals;
use crate::raft::pending_reads::PendingReads;
use crate::raft::ready::{ProposalDropped, StepError};
use crate::raft::request::{Input, Priority, ProposalResult, Reply};
use crate::raft::storage::recovery::PersistedState;
use crate::raft::traits::{ReplicaStorage, Transport};
use crate::raft::transport::Report;

mod rounds;
mod snapshots;
mod storage_failure;

use snapshots::Snapshots;
use storage_failure::{LogEnd, StorageFailure};

/// Maximum number of inputs per round, all of which share one sync.
const ROUND_INPUTS_MAX: usize = 1_024;

/// A round stops taking inputs once its proposals reach this total size. The limit is needed
/// because a round's proposals are sent to followers as one batch.
const ROUND_BYTES_MAX: usize = 1 << 20;

/// Ticks between checks for deleted log files (one second).
const FILE_CHECK_TICKS: u32 = 20;

/// Ticks that a leader waits for a successor during shutdown, enough for one election.
const TRANSFER_TICKS: u32 = 20;

/// A replica's connections to the outside world.
#[derive(Debug)]
pub struct Parts<S, O, C> {
    /// Persists the log and snapshots.
    pub store: S,
    /// Receives applied changes.
    pub listener: O,
    /// Sends messages to other replicas.
    pub transport: C,
}

/// A running replica, driven by calls to [`ReadyHandler::run_round`].
pub struct ReadyHandler<S, O, C> {
    config: ReplicaConfig,
    /// The Raft node and its registry. It receives no input during a disk failure, and is reloaded
    /// from disk on recovery.
    replica: Replica,
    /// Set while the replica is halted by a storage failure.
    halted: Option<StorageFailure>,
    /// The registry visible to readers. Updated every round, except during a disk failure.
    published: watch::Sender<Registry>,
    /// Whether `replica` was reloaded after a storage failure and is still replaying entries that
    /// `published` already includes.
    is_replaying: bool,
    /// The persisted hard state.
    durable_hard_state: HardState,
    /// The last persisted entry. The leader may consider everything up to here acknowledged.
    durable_end: LogEnd,
    parts: Parts<S, O, C>,
    proposals: PendingProposals,
    reads: PendingReads,
    snapshots: Snapshots,
    /// See [`ConsensusStatus::caught_up`].
    caught_up: bool,
    /// See [`ConsensusStatus::was_stalled`].
    was_stalled: bool,
    /// Whether Raft could serve reads at the last check. Pending reads are issued when this changes
    /// to `true`.
    could_read: bool,
    /// The last reported leader, used to log leader changes.
    leader_id: ReplicaId,
    /// Ticks left to complete a leadership transfer. Only set during shutdown.
    ticks_until_stop: Option<u32>,
    ticks_to_file_check: u32,
}

/// One round's requests, grouped by type.
#[derive(Default)]
struct RoundInputs {
    /// Lease expiry commands, which are proposed first and exempt from the pending proposal limit.
    expiries: Vec<(Bytes, Reply<ProposalResult>)>,
    /// Commands with [`Priority::High`].
    priority_proposals: Vec<(Bytes, Reply<ProposalResult>)>,
    /// Commands with [`Priority::Normal`].
    proposals: Vec<(Bytes, Reply<ProposalResult>)>,
    /// Total size of the commands in `priority_proposals` and `proposals`.
    proposed_bytes: usize,
    reads: Vec<Reply<u64>>,
}

impl<S: ReplicaStorage, O: ApplyListener, C: Transport> ReadyHandler<S, O, C> {
    /// Starts a replica from persisted state.
    ///
    /// The listener immediately receives the snapshot's registry, and later entries are applied
    /// during the first few rounds. A sole voter campaigns right away.
    pub fn start(
        config: &ReplicaConfig,
        persisted: PersistedState,
        mut parts: Parts<S, O, C>,
    ) -> Result<Self, FatalError> {
        let durable_hard_state = persisted.hard_state;
        let durable_end = LogEnd::from_persisted(&persisted);
        let replica = Replica::new(config, persisted)?;

        parts.listener.restored(replica.registry());
        parts.transport.set_members(replica.membership());

        let mut ready_handler = Self {
            config: config.clone(),
            published: watch::Sender::new(replica.registry().clone()),
            is_replaying: false,
            replica,
            halted: None,
            durable_hard_state,
            durable_end,
            parts,
            proposals: PendingProposals::new(config.incarnation),
            reads: PendingReads::default(),
            snapshots: Snapshots::default(),
            caught_up: false,
            was_stalled: false,
            could_read: false,
            leader_id: ReplicaId::NONE,
            ticks_until_stop: None,
            ticks_to_file_check: FILE_CHECK_TICKS,
        };
        ready_handler.campaign_if_only_voter();
        Ok(ready_handler)
    }

    fn campaign_if_only_voter(&mut self) {
        if self.replica.is_only_voter() {
            self.replica.campaign();
        }
    }

    /// Processes a bounded number of inputs, advances the clock by `ticks` and performs all
    /// resulting work.
    ///
    /// With no inputs or ticks, this just finishes outstanding work, such as replaying entries on
    /// startup.
    ///
    /// # Errors
    ///
    /// Returns a fatal error if the replica must stop. After that, only [`ReadyHandler::status`]
    /// and [`ReadyHandler::report_final_status`] may be called.
    pub fn run_round(
        &mut self,
        inputs: impl IntoIterator<Item = Input>,
        ticks: u32,
    ) -> Result<(), FatalError> {
        self.handle_inputs(inputs)?;
        for _ in 0..ticks {
            self.tick()?;
        }
        self.process_batches()?;
        self.finish_snapshot_task()
    }

    /// Reports a stall long enough for a new leader to have been elected. The published registry is
    /// considered stale until a linearizable read completes.
    pub fn report_stall(&mut self) {
        self.was_stalled = true;
        // Only a read issued after the stall can show that the registry is up to date. Discard any
        // pending internal read so that it can't clear `was_stalled`. The next round issues a new
        // read.
        self.reads.remove_internal();
    }

    /// Returns the status as of the last round. The Raft loop fills in `snapshot_time` and
    /// `dropped_messages`.
    pub fn status(&self) -> ConsensusStatus {
        let replica = &self.replica;
        let applied = self.applied();
        let mut status = ConsensusStatus {
            id: replica.id(),
            role: replica.role(),
            term: replica.term(),
            leader_id: replica.leader_id(),
            followers: replica.followers(),
            stuck_followers: replica.stuck_followers(),
            contradicted_by: replica.contradicted_by(),
            is_caught_up_leader: replica.is_caught_up_leader(),
            commit: replica.commit().max(applied),
            applied,
            snapshot_index: replica.snapshot_index(),
            snapshot_bytes: replica.snapshot_bytes(),
            snapshot_time: None,
            snapshot_error: self.snapshots.write_error.clone(),
            caught_up: self.caught_up,
            members: Arc::clone(replica.members()),
            dropped_messages: 0,
            halted: None,
            is_stuck: replica.is_stuck(),
            was_stalled: self.was_stalled,
            removed: replica.is_removed(),
            fatal: None,
        };

        // The Raft node is frozen during a disk failure and may still claim to be the leader, so
        // override its role.
        if let Some(failure) = &self.halted {
            status.role = Role::Follower;
            status.leader_id = failure.leader_id;
            status.followers.clear();
            status.stuck_followers.clear();
            status.is_caught_up_leader = false;
            status.halted = Some(failure.reason.clone());
        }
        status
    }

    /// Returns whether shutdown was requested and any leadership transfer has finished.
    pub fn is_done(&self) -> bool {
        let is_leader = self.halted.is_none() && self.replica.role() == Role::Leader;
        self.ticks_until_stop
            .is_some_and(|ticks| ticks == 0 || !is_leader)
    }

    /// Reports the final status to the listener.
    pub fn report_final_status(&mut self, status: &ConsensusStatus) {
        self.parts.listener.role_changed(status);
    }

    /// Returns the Raft node and its registry.
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Returns the storage, listener and transport passed to [`ReadyHandler::start`].
    pub fn parts(&mut self) -> &mut Parts<S, O, C> {
        &mut self.parts
    }

    #[doc(hidden)]
    pub fn set_election_timeout(&mut self, ticks: usize) {
        self.replica.set_election_timeout(ticks);
    }

    /// Subscribes to the published registry, which is updated before each round's proposals
    /// complete.
    pub fn registry(&self) -> watch::Receiver<Registry> {
        self.published.subscribe()
    }

    /// Returns the published registry's applied index.
    fn applied(&self) -> u64 {
        self.published.borrow().applied().index
    }

    fn handle_inputs(&mut self, inputs: impl IntoIterator<Item = Input>) -> Result<(), FatalError> {
        let mut round = RoundInputs::default();
        for input in inputs.into_iter().take(ROUND_INPUTS_MAX) {
            self.handle_input(input, &mut round)?;
            // Check the size before dequeuing the next input, because an input can't be put back.
            if round.proposed_bytes >= ROUND_BYTES_MAX {
                break;
            }
        }

        self.propose(round.expiries);
        self.try_propose(round.priority_proposals, Priority::High);
        self.try_propose(round.proposals, Priority::Normal);

        if let Some(read) = self.reads.add(round.reads) {
            self.request_read(read);
        }
        Ok(())
    }

    fn handle_input(&mut self, input: Input, round: &mut RoundInputs) -> Result<(), FatalError> {
        if self.halted.is_some() {
            return self.handle_while_halted(input);
        }

        match input {
            Input::Step {
                from_disk,
                messages,
            } => {
                for message in messages {
                    ignore_rejected(self.replica.step(from_disk, message))?;
                }
            }
            Input::Install {
                from_disk,
                message,
                state,
            } => ignore_rejected(self.replica.step_snapshot(from_disk, *message, *state))?,
            // Expiries are never forwarded, because only the leader sees every keepalive.
            Input::ExpireLeases(_, reply) if self.replica.role() != Role::Leader => {
                let _ = reply.send(Err(self.rejection(ProposalDropped::NoLeader)));
            }
            Input::ExpireLeases(command, reply) => round.expiries.push((command, reply)),
            Input::Propose(command, reply) => {
                round.proposed_bytes += command.len();
                round.proposals.push((command, reply));
            }
            Input::ProposePriority(command, reply) => {
                round.proposed_bytes += command.len();
                round.priority_proposals.push((command, reply));
            }
            Input::Read(reply) => round.reads.push(reply),
            Input::Change(change, record, reply) => {
                self.handle_member_change(&change, record, reply)
            }
            Input::TransferLeadership(to, reply) => {
                // The requester may have stopped waiting.
                let _ = reply.send(self.replica.transfer_leadership(to));
            }
            Input::Removed => {
                return Err(FatalError::Removed {
                    id: self.replica.id(),
                });
            }
            Input::Snapshot(done) => self.snapshots.record_result(done),
            Input::Report(Report::Unreachable(peer)) => self.replica.report_unreachable(peer),
            Input::Report(Report::ProcessExited(peer)) => self.replica.report_process_exited(peer),
            Input::Report(Report::SnapshotFinished { peer, arrived }) => {
                let status = if arrived {
                    SnapshotStatus::Finish
                } else {
                    SnapshotStatus::Failure
                };
                self.replica.report_snapshot(peer, status);
            }
            Input::Stop => {
                let has_successor = self.replica.transfer_leadership(None).is_ok();
                self.ticks_until_stop = Some(if has_successor { TRANSFER_TICKS } else { 0 });
            }
        }
        Ok(())
    }

    /// Proposes all of the commands, or rejects them all if too many proposals are pending.
    fn try_propose(&mut self, proposals: Vec<(Bytes, Reply<ProposalResult>)>, priority: Priority) {
        match self.proposals.check_capacity(proposals.len(), priority) {
            Ok(()) => self.propose(proposals),
            Err(error) => {
                for (_, reply) in proposals {
                    // The proposer may have stopped waiting.
                    let _ = reply.send(Err(error.clone()));
                }
            }
        }
    }

    /// Proposes a batch of commands as a single message.
    fn propose(&mut self, proposals: Vec<(Bytes, Reply<ProposalResult>)>) {
        let mut commands = Vec::with_capacity(proposals.len());
        let mut replies = Vec::with_capacity(proposals.len());
        for (command, reply) in proposals {
            let id = self.proposals.next_id(self.replica.term());
            commands.push((id, command));
            replies.push((id, reply));
        }

        let drop_reason = self.replica.propose(commands).err();
        for (id, reply) in replies {
            let _entered = id.span().entered();
            match drop_reason {
                None => {
                    tracing::debug!(
                        leader = %self.replica.leader_id(),
                        forwarded = self.replica.leader_id() != self.replica.id(),
                        "proposed"
                    );
                    self.proposals.add(id, reply);
                }
                Some(reason) => {
                    tracing::debug!(error = %self.rejection(reason), "proposal dropped");
                    let _ = reply.send(Err(self.rejection(reason)));
                }
            }
        }
    }

    fn handle_member_change(&mut self, change: &Change, record: Record, reply: Reply<Option<u64>>) {
        // Ignore send errors, since the requester may have stopped waiting.
        match self.propose_change(change, record) {
            Ok((id, ChangeProposal::Appended)) => self.proposals.add_change(id, reply),
            Ok((_, ChangeProposal::Unchanged)) => {
                let _ = reply.send(Ok(None));
            }
            Err(error) => {
                let _ = reply.send(Err(error));
            }
        }
    }

    fn propose_change(
        &mut self,
        change: &Change,
        record: Record,
    ) -> Result<(ProposalId, ChangeProposal), ProposeError> {
        self.proposals.check_capacity(1, Priority::High)?;

        let id = self.proposals.next_id(self.replica.term());
        match self.replica.propose_change(id, change, record) {
            Ok(proposal) => Ok((id, proposal)),
            Err(ChangeError::NotLeader) => Err(self.rejection(ProposalDropped::NoLeader)),
            Err(ChangeError::Full) => Err(self.rejection(ProposalDropped::Full)),
            Err(rejected) => Err(ProposeError::Members(rejected)),
        }
    }

    fn rejection(&self, reason: ProposalDropped) -> ProposeError {
        match reason {
            ProposalDropped::NoLeader => {
                let leader = self.replica.leader_id();
                let is_peer = leader != ReplicaId::NONE && leader != self.replica.id();
                ProposeError::NotLeader {
                    leader: is_peer.then_some(leader),
                }
            }
            ProposalDropped::Full => ProposeError::Overloaded {
                reason: "too many changes are waiting for a quorum".to_owned(),
            },
        }
    }

    fn request_read(&mut self, read: u64) {
        // Raft silently drops read requests until a leader has committed an entry in its term.
        // Leave the read pending for `request_reads` to issue later.
        if self.replica.can_read() {
            self.replica.read_index(read);
        }
    }

    fn tick(&mut self) -> Result<(), FatalError> {
        if self.halted.is_some() {
            return self.tick_while_halted();
        }

        self.snapshots.tick();
        self.replica.tick();
        for read in self.reads.tick() {
            self.request_read(read);
        }
        if let Some(ticks) = &mut self.ticks_until_stop {
            *ticks = ticks.saturating_sub(1);
        }

        self.check_files_if_due()
    }

    /// Checks that the Raft log's files still exist, once every [`FILE_CHECK_TICKS`]. Writes to a
    /// deleted file still succeed, so a deletion would otherwise go unnoticed until the next
    /// segment is created.
    fn check_files_if_due(&mut self) -> Result<(), FatalError> {
        self.ticks_to_file_check -= 1;
        if self.ticks_to_file_check > 0 {
            return Ok(());
        }
        self.ticks_to_file_check = FILE_CHECK_TICKS;
        match self.parts.store.storage().check_files() {
            Ok(()) => Ok(()),
            Err(error) => self.handle_storage_error(error),
        }
    }
}

fn ignore_rejected(step: Result<(), StepError>) -> Result<(), FatalError> {
    match step {
        Ok(()) => Ok(()),
        Err(StepError::Rejected(error)) => {
            tracing::warn!(%error, "rejected a message from a peer");
            Ok(())
        }
        Err(StepError::Fatal(error)) => Err(error),
    }
}

#[cfg(test)]
mod tests;
