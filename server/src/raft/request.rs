//! Inputs to the Raft thread and their replies.

use bytes::Bytes;
use raft::eraftpb::Message;
use tokio::sync::oneshot;
use trimtab_registry::command::Command;
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::Rejection;
use trimtab_registry::replica::ReplicaId;

use super::entry::State;
use super::error::ProposeError;
use super::membership::Record;
use super::snapshot::SnapshotTaskDone;
use crate::raft::conf_change::{Change, LeaderTransferError};
use crate::raft::transport::Report;

/// Maximum queue weight of one command, chosen so that a single command can't fill the queue.
const COMMAND_WEIGHT_MAX: usize = 1_000;

/// A reply channel. If it's dropped without a result, the request was never accepted.
pub type Reply<T> = oneshot::Sender<Result<T, ProposeError>>;

#[derive(Debug)]
pub struct ProposalResult {
    pub index: u64,
    /// The command's outcome, or the reason it was rejected.
    pub result: Result<Outcome, Rejection>,
}

/// A finished proposal's result and the channel to send it on.
#[derive(Debug)]
pub struct Completion {
    pub(super) reply: Reply<ProposalResult>,
    pub(super) response: ProposalResult,
}

impl Completion {
    pub fn send(self) {
        // The proposer may have stopped waiting.
        let _ = self.reply.send(Ok(self.response));
    }
}

/// Determines which requests are shed first under overload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Requests from instances and callers.
    Normal,
    /// Requests from operators and the replica's own controllers.
    High,
}

/// Slots in each queue reserved for [`Priority::High`] requests.
pub(super) const RESERVED_SLOTS: usize = 256;

impl Priority {
    pub(super) fn from_command(command: &Command) -> Self {
        match command {
            Command::Register(_)
            | Command::SetStatus(_)
            | Command::Deregister(_)
            | Command::SyncInstances(_) => Self::Normal,
            _ => Self::High,
        }
    }

    /// Returns the queue capacity available at this priority, given the `normal` capacity.
    pub(super) fn queue_capacity(self, normal: usize) -> usize {
        match self {
            Self::Normal => normal,
            Self::High => normal + RESERVED_SLOTS,
        }
    }
}

/// An input to [`super::ready_handler::ReadyHandler`].
pub enum Input {
    /// Peer messages that have passed [`super::message::check`].
    Step {
        from_disk: u64,
        messages: Vec<Message>,
    },
    /// A snapshot from the leader, already decoded.
    Install {
        from_disk: u64,
        message: Box<Message>,
        state: Box<State>,
    },
    /// An encoded command.
    Propose(Bytes, Reply<ProposalResult>),
    /// Like `Propose`, but with [`Priority::High`].
    ProposePriority(Bytes, Reply<ProposalResult>),
    /// An encoded lease expiry command. It's proposed before the round's client commands, and the
    /// overload limits for clients don't apply to it.
    ExpireLeases(Bytes, Reply<ProposalResult>),
    /// A linearizable read. Replies with the applied index.
    Read(Reply<u64>),
    /// A membership change and its history record. Replies with the entry's index, or `None` if the
    /// change was already in effect.
    Change(Change, Record, Reply<Option<u64>>),
    /// Transfers leadership to the given replica, or to any voter if `None`. Replies once the
    /// transfer has started.
    TransferLeadership(
        Option<ReplicaId>,
        oneshot::Sender<Result<(), LeaderTransferError>>,
    ),
    /// A delivery report from the transport.
    Report(Report),
    /// The result of a snapshot task.
    Snapshot(SnapshotTaskDone),
    /// Stops this replica because its removal has been confirmed.
    Removed,
    /// Transfers leadership and shuts down.
    Stop,
}

/// Command bytes per unit of queue weight. A command weighs `1 + size / BYTES_PER_WEIGHT`. Large
/// commands weigh more because they usually register many instances.
const BYTES_PER_WEIGHT: usize = 512;

fn command_weight(command: &Bytes) -> usize {
    1 + command.len() / BYTES_PER_WEIGHT
}

impl Input {
    /// Returns how much this input counts toward the limit on queued client requests. The weight is
    /// capped so that any input fits in an empty queue.
    pub(super) fn weight(&self) -> usize {
        match self {
            Self::Propose(command, _) | Self::ProposePriority(command, _) => {
                command_weight(command).min(COMMAND_WEIGHT_MAX)
            }
            Self::Read(_) | Self::Change(..) | Self::TransferLeadership(..) => 1,
            Self::ExpireLeases(..)
            | Self::Step { .. }
            | Self::Install { .. }
            | Self::Report(_)
            | Self::Snapshot(_)
            | Self::Removed
            | Self::Stop => 0,
        }
    }
}
