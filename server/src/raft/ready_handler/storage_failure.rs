//! A failed disk: the replica leaves consensus, serves reads, and returns when the disk works
//! again.
//!
//! Unlike etcd, the process does not exit. It would lose the leases, acks and streams that only its
//! memory has, and could not start before the disk works: a registry of one replica would be gone
//! when its disk is full.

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

/// Ticks between two attempts to open the storage again, at first and at most: 0.5 s and 5 s. Each
/// attempt reads the whole log.
const REOPEN_TICKS_MIN: u32 = 10;
const REOPEN_TICKS_MAX: u32 = 100;

/// The state while the disk fails.
#[derive(Debug)]
pub(super) struct StorageFailure {
    /// What failed, and what the replica still does. Shown to operators.
    pub(super) reason: String,
    /// The replica that sends messages as a leader. 0 if none does. Keepalives are forwarded to it.
    pub(super) leader_id: ReplicaId,
    /// The highest term in which a leader has sent a message, or the term at the failure.
    term: u64,
    /// The ticks since the last message of a leader.
    ticks_without_leader: usize,
    /// The ticks until the next attempt to open the storage.
    ticks_to_wait: u32,
    /// The pause after the next attempt, in ticks. It doubles with each attempt.
    next_backoff: u32,
}

/// The last entry of a log. Ordered as Raft orders logs: by term, then by index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogEnd {
    term: u64,
    index: u64,
}

impl LogEnd {
    /// The end of a log that was read from disk.
    pub(super) fn from_saved(restored: &PersistedState) -> Self {
        match restored.entries.last() {
            Some(last) => Self {
                term: last.term,
                index: last.index,
            },
            None => Self {
                term: restored.base.term,
                index: restored.base.index,
            },
        }
    }

    /// The end of the log after a write. `None` if the write has neither entries nor a snapshot
    /// from the leader.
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
    /// The disk still fails.
    Retry(StorageError),
    /// The disk works, and its content cannot be used.
    Fatal(FatalError),
}

impl From<StorageError> for ReopenError {
    fn from(error: StorageError) -> Self {
        if error.is_transient() {
            Self::Retry(error)
        } else {
            Self::Fatal(FatalError::Storage(error.to_string()))
        }
    }
}

impl StorageFailure {
    /// Notes the current leader. Nothing else in a message is useful without a disk.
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
    /// Handles an error of the storage. If the disk failed, this replica leaves consensus until it
    /// works again.
    pub(super) fn store_failed(&mut self, error: &StorageError) -> Result<(), FatalError> {
        if !error.is_transient() {
            return Err(FatalError::Storage(error.to_string()));
        }

        // A leader hands over before it falls silent, so that its successor need not wait for an
        // election timeout.
        if let Some(timeout_now) = self.replica.timeout_now() {
            self.parts.transport.send(timeout_now);
        }

        let reason = self.describe_failure(error);
        tracing::error!(reason, "this replica takes no part in Raft");
        self.proposals.fail(&reason);
        self.proposals.fail_changes(&reason);
        self.reads.fail(&reason);
        self.snapshots.abandon();

        self.halted = Some(StorageFailure {
            reason,
            leader_id: ReplicaId::NONE,
            term: self.replica.term(),
            ticks_without_leader: 0,
            ticks_to_wait: REOPEN_TICKS_MIN,
            next_backoff: REOPEN_TICKS_MIN * 2,
        });
        self.report_role();
        Ok(())
    }

    fn describe_failure(&self, error: &StorageError) -> String {
        format!(
            "{error}. Until the disk works again, this replica takes no part in Raft. It refuses \
             changes and linearizable reads, and serves other reads as of entry {}, marked as \
             possibly stale. Then it continues by itself",
            self.applied()
        )
    }

    /// Answers requests while the disk fails.
    pub(super) fn handle_while_halted(&mut self, input: Input) -> Result<(), FatalError> {
        let Some(halt) = &mut self.halted else {
            return Ok(());
        };

        // Failed sends are ignored below, because the caller may have given up.
        match input {
            Input::Step { messages, .. } => {
                for message in &messages {
                    halt.observe_leader(message);
                }
            }
            Input::Install { message, .. } => halt.observe_leader(&message),
            // Proposals are not forwarded to the leader. This replica applies no entries now, so it
            // would never learn their results.
            Input::Propose(proposals) | Input::ProposePriority(proposals) => {
                for (_, reply) in proposals {
                    let reason = halt.reason.clone();
                    let _ = reply.send(Err(ProposeError::Halted { reason }));
                }
            }
            Input::ExpireLeases(_, reply) => {
                let _ = reply.send(Err(ProposeError::NotLeader { leader: None }));
            }
            Input::Change(_, _, reply) => {
                let leader = (halt.leader_id != ReplicaId::NONE).then_some(halt.leader_id);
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
                let reason = halt.reason.clone();
                let _ = reply.send(Err(ProposeError::Halted { reason }));
            }
            Input::Report(_) | Input::Snapshot(_) => {}
            Input::Stop => self.ticks_until_stop = Some(0),
        }
        Ok(())
    }

    /// Tries from time to time to open the storage again.
    pub(super) fn tick_while_halted(&mut self) -> Result<(), FatalError> {
        let forget_after = 2 * self.config.election_ticks;
        let Some(halt) = &mut self.halted else {
            return Ok(());
        };

        halt.ticks_without_leader += 1;
        if halt.ticks_without_leader > forget_after {
            halt.leader_id = ReplicaId::NONE;
        }

        halt.ticks_to_wait = halt.ticks_to_wait.saturating_sub(1);
        if halt.ticks_to_wait > 0 {
            return Ok(());
        }
        halt.ticks_to_wait = halt.next_backoff;
        halt.next_backoff = (halt.next_backoff * 2).min(REOPEN_TICKS_MAX);

        match self.reopen() {
            Ok(replica) => {
                self.resume(replica);
                Ok(())
            }
            Err(ReopenError::Fatal(error)) => Err(error),
            Err(ReopenError::Retry(error)) => {
                tracing::debug!(%error, "the disk does not work yet");
                let reason = self.describe_failure(&error);
                if let Some(halt) = &mut self.halted {
                    halt.reason = reason;
                }
                Ok(())
            }
        }
    }

    /// Creates the replica from the content of the disk, which must contain all that was durable
    /// before.
    fn reopen(&mut self) -> Result<Replica, ReopenError> {
        self.parts.store.reopen()?;
        let saved = self.parts.store.load()?;
        if let Some(Err(error)) = saved.as_ref().map(message::check_entries) {
            return Err(ReopenError::Fatal(FatalError::Raft(error.to_string())));
        }

        // A replica that has lost a vote or acknowledged entries must not continue: it could vote
        // twice in a term, or help to elect a leader that lacks committed entries.
        let Some(found) = saved.filter(|found| self.has_durable_state(found)) else {
            return Err(ReopenError::Fatal(FatalError::DurableStateLost {
                term: self.durable_hard_state.term,
                index: self.durable_end.index,
            }));
        };

        self.durable_hard_state = found.hard_state;
        self.durable_end = LogEnd::from_saved(&found);
        Replica::new(&self.config, found).map_err(ReopenError::Fatal)
    }

    /// Whether the disk still has the vote that this replica gave, and every entry that it
    /// acknowledged to a leader, applied or not.
    fn has_durable_state(&self, found: &PersistedState) -> bool {
        let HardState { term, vote, .. } = self.durable_hard_state;
        let hard_state = &found.hard_state;
        // The failed write may have reached the disk. So a later term is accepted, and so is a vote
        // where none was known to be durable.
        let keeps_vote = vote == 0 || hard_state.vote == vote;
        let keeps_hard_state = hard_state.term > term || (hard_state.term == term && keeps_vote);
        keeps_hard_state && LogEnd::from_saved(found) >= self.durable_end
    }

    /// Returns to consensus with a replica that was read from the disk. That replica starts at its
    /// snapshot, so readers keep the old registry until `catch_up` replaces it.
    fn resume(&mut self, replica: Replica) {
        self.replica = replica;
        self.is_behind = true;
        self.halted = None;
        self.could_read = false;
        self.parts.transport.set_members(self.replica.membership());

        tracing::info!("the disk works again; this replica continues");
        self.campaign_if_only_voter();
        self.catch_up();
        self.report_role();
    }

    /// Shows readers the new registry as soon as it is as recent as the one before the failure.
    pub(super) fn catch_up(&mut self) {
        if self.replica.applied() >= self.applied() {
            self.is_behind = false;
            self.published.send_replace(self.replica.registry().clone());
            self.parts.listener.restored(self.replica.registry());
        }
    }
}
