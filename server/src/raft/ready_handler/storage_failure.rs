//! Storage failure handling.
//!
//! When its storage fails, a replica *halts*: it stops taking part in consensus and serves possibly
//! stale reads until storage recovers.
//!
//! Unlike etcd, the process keeps running. If it exited, it would lose its in-memory leases, acks
//! and streams, and couldn't restart until the disk was fixed. A full disk would then take a
//! single-replica registry down completely.

use raft::eraftpb::{HardState, Message, MessageType};
use trimtab_registry::replica::ReplicaId;

use super::super::error::{FatalError, ProposeError};
use super::super::message;
use super::ReadyHandler;
use crate::raft::apply_listener::ApplyListener;
use crate::raft::conf_change::LeaderTransferError;
use crate::raft::node::Replica;
use crate::raft::ready::Save;
use crate::raft::request::Input;
use crate::raft::storage::error::StorageError;
use crate::raft::storage::recovery::PersistedState;
use crate::raft::traits::{ReplicaStorage, Transport};

/// Backoff bounds for reopening storage, in ticks (0.5 to 5 seconds). Each attempt reads the entire
/// log.
const REOPEN_TICKS_MIN: u32 = 10;
const REOPEN_TICKS_MAX: u32 = 100;

/// State tracked while the replica is halted.
#[derive(Debug)]
pub(super) struct StorageFailure {
    /// An operator-facing description of the failure and its impact.
    pub(super) reason: String,
    /// The leader inferred from incoming messages, or `ReplicaId::NONE`. Used to forward
    /// keepalives.
    pub(super) leader_id: ReplicaId,
    /// The highest term seen from a leader, initialized to the term when the disk failed.
    term: u64,
    /// Ticks since the last message from a leader.
    ticks_without_leader: usize,
    /// Ticks until the next attempt to reopen storage.
    ticks_until_reopen: u32,
    /// Ticks to wait after the next attempt. Doubles each time.
    next_backoff_ticks: u32,
}

/// The position of a log's last entry, ordered by term and then index, as in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogEnd {
    term: u64,
    index: u64,
}

impl LogEnd {
    /// Returns the end of a log loaded from disk.
    pub(super) fn from_persisted(persisted: &PersistedState) -> Self {
        match persisted.entries.last() {
            Some(last) => Self {
                term: last.term,
                index: last.index,
            },
            None => Self {
                term: persisted.base.term,
                index: persisted.base.index,
            },
        }
    }

    /// Returns where the log will end after `save`, or `None` if it contains no entries or
    /// snapshot.
    pub(super) fn after(save: &Save) -> Option<Self> {
        if let Some(last) = save.entries.last() {
            return Some(Self {
                term: last.term,
                index: last.index,
            });
        }

        let installed = save.snapshot.as_ref()?.metadata.as_ref()?;
        Some(Self {
            term: installed.term,
            index: installed.index,
        })
    }
}

enum ReopenError {
    /// The disk is still failing.
    Retry(StorageError),
    /// The disk has recovered, but its contents are unusable.
    Fatal(FatalError),
}

impl From<StorageError> for ReopenError {
    fn from(error: StorageError) -> Self {
        if error.is_transient() {
            Self::Retry(error)
        } else {
            Self::Fatal(FatalError::Storage(error))
        }
    }
}

impl StorageFailure {
    /// Records the sender of `message` if it's the current leader. The rest of the message can't be
    /// processed without a working disk.
    fn observe_leader(&mut self, message: &Message) {
        let is_from_leader = matches!(
            message.get_msg_type(),
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        );
        if is_from_leader && message.term >= self.term {
            self.term = message.term;
            self.leader_id = ReplicaId(message.from);
            self.ticks_without_leader = 0;
        }
    }
}

impl<S: ReplicaStorage, O: ApplyListener, C: Transport> ReadyHandler<S, O, C> {
    /// Halts this replica if the error is transient. Any other storage error is fatal.
    pub(super) fn handle_storage_error(&mut self, error: StorageError) -> Result<(), FatalError> {
        if !error.is_transient() {
            return Err(FatalError::Storage(error));
        }

        // Hand off leadership before halting, so that the successor doesn't have to wait for an
        // election timeout.
        if let Some(timeout_now) = self.replica.timeout_now() {
            self.parts.transport.send(timeout_now);
        }

        let reason = self.describe_failure(&error);
        tracing::error!(reason, "storage failed; suspending Raft on this replica");
        self.proposals.fail(&reason);
        self.proposals.fail_changes(&reason);
        self.reads.fail(&reason);
        self.snapshots.abandon();

        self.halted = Some(StorageFailure {
            reason,
            leader_id: ReplicaId::NONE,
            term: self.replica.term(),
            ticks_without_leader: 0,
            ticks_until_reopen: REOPEN_TICKS_MIN,
            next_backoff_ticks: REOPEN_TICKS_MIN * 2,
        });
        self.report_role();
        Ok(())
    }

    fn describe_failure(&self, error: &StorageError) -> String {
        format!(
            "{error}. This replica has suspended Raft and will resume automatically when the \
             disk recovers. Until then, it rejects changes and linearizable reads, and serves \
             possibly stale reads as of entry {}",
            self.applied()
        )
    }

    /// Rejects requests and keeps track of the leader while the replica is halted.
    pub(super) fn handle_while_halted(&mut self, input: Input) -> Result<(), FatalError> {
        let Some(failure) = &mut self.halted else {
            return Ok(());
        };

        // Send errors are ignored below, since the requester may have stopped waiting.
        match input {
            Input::Step { messages, .. } => {
                for message in &messages {
                    failure.observe_leader(message);
                }
            }
            Input::Install { message, .. } => failure.observe_leader(&message),
            // Don't forward proposals to the leader. A halted replica doesn't apply entries, so it
            // would never see their results.
            Input::Propose(_, reply) | Input::ProposePriority(_, reply) => {
                let reason = failure.reason.clone();
                let _ = reply.send(Err(ProposeError::Halted { reason }));
            }
            Input::ExpireLeases(_, reply) => {
                let _ = reply.send(Err(ProposeError::NotLeader { leader: None }));
            }
            Input::Change(_, _, reply) => {
                let leader = (failure.leader_id != ReplicaId::NONE).then_some(failure.leader_id);
                let _ = reply.send(Err(ProposeError::NotLeader { leader }));
            }
            Input::TransferLeadership(_, reply) => {
                let _ = reply.send(Err(LeaderTransferError::NotLeader));
            }
            Input::Removed => {
                return Err(FatalError::Removed {
                    id: self.replica.id(),
                });
            }
            Input::Read(reply) => {
                let reason = failure.reason.clone();
                let _ = reply.send(Err(ProposeError::Halted { reason }));
            }
            Input::Report(_) | Input::Snapshot(_) => {}
            Input::Stop => self.ticks_until_stop = Some(0),
        }
        Ok(())
    }

    /// Tries to reopen storage, with exponential backoff.
    pub(super) fn tick_while_halted(&mut self) -> Result<(), FatalError> {
        let leader_timeout_ticks = 2 * self.config.election_ticks;
        let Some(failure) = &mut self.halted else {
            return Ok(());
        };

        failure.ticks_without_leader += 1;
        if failure.ticks_without_leader > leader_timeout_ticks {
            failure.leader_id = ReplicaId::NONE;
        }

        failure.ticks_until_reopen = failure.ticks_until_reopen.saturating_sub(1);
        if failure.ticks_until_reopen > 0 {
            return Ok(());
        }
        failure.ticks_until_reopen = failure.next_backoff_ticks;
        failure.next_backoff_ticks = (failure.next_backoff_ticks * 2).min(REOPEN_TICKS_MAX);

        match self.reopen() {
            Ok(replica) => {
                self.resume(replica);
                Ok(())
            }
            Err(ReopenError::Fatal(error)) => Err(error),
            Err(ReopenError::Retry(error)) => {
                tracing::debug!(%error, "failed to reopen storage");
                let reason = self.describe_failure(&error);
                if let Some(failure) = &mut self.halted {
                    failure.reason = reason;
                }
                Ok(())
            }
        }
    }

    /// Reloads the replica from disk, verifying that no previously durable state is missing.
    fn reopen(&mut self) -> Result<Replica, ReopenError> {
        self.parts.store.reopen()?;
        let loaded = self.parts.store.load()?;
        if let Some(Err(error)) = loaded.as_ref().map(message::check_entries) {
            return Err(ReopenError::Fatal(FatalError::Raft(error.into())));
        }

        // Stop if the disk no longer contains this replica's vote or the entries that it
        // acknowledged. The replica could otherwise vote twice in a term, or help elect a leader
        // that is missing committed entries.
        let Some(persisted) = loaded.filter(|persisted| self.has_durable_state(persisted)) else {
            return Err(ReopenError::Fatal(FatalError::DurableStateLost {
                term: self.durable_hard_state.term,
                index: self.durable_end.index,
            }));
        };

        self.durable_hard_state = persisted.hard_state;
        self.durable_end = LogEnd::from_persisted(&persisted);
        Replica::new(&self.config, persisted).map_err(ReopenError::Fatal)
    }

    /// Returns whether the disk still contains this replica's vote and every entry it acknowledged,
    /// applied or not.
    fn has_durable_state(&self, persisted: &PersistedState) -> bool {
        let HardState { term, vote, .. } = self.durable_hard_state;
        let hard_state = &persisted.hard_state;
        // The failed write may have reached the disk, so allow a later term or a newly recorded
        // vote.
        let keeps_vote = vote == 0 || hard_state.vote == vote;
        let keeps_hard_state = hard_state.term > term || (hard_state.term == term && keeps_vote);
        keeps_hard_state && LogEnd::from_persisted(persisted) >= self.durable_end
    }

    /// Rejoins consensus with a replica reloaded from disk.
    ///
    /// The reloaded replica has to replay the log from its last snapshot. In the meantime, readers
    /// keep seeing the registry that was published before the failure.
    fn resume(&mut self, replica: Replica) {
        self.replica = replica;
        self.is_replaying = true;
        self.halted = None;
        self.could_read = false;
        self.parts.transport.set_members(self.replica.membership());

        tracing::info!("storage recovered; resuming Raft on this replica");
        self.campaign_if_only_voter();
        self.publish_if_replayed();
        self.report_role();
    }

    /// Publishes the reloaded registry once it has caught up to where it was before the failure.
    pub(super) fn publish_if_replayed(&mut self) {
        if self.replica.applied() >= self.applied() {
            self.is_replaying = false;
            self.published.send_replace(self.replica.registry().clone());
            self.parts.listener.restored(self.replica.registry());
        }
    }
}
