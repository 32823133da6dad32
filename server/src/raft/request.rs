//! The requests to the Raft thread, and their answers.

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

/// Maximum number of commands proposed together: a large part of the queue, but not all of it.
pub const COMMANDS_MAX: usize = 1_000;

/// The channel for a result. If it is dropped without one, the request was never taken.
pub type Reply<T> = oneshot::Sender<Result<T, ProposeError>>;

#[derive(Debug)]
pub struct ProposalResult {
    pub index: u64,
    /// The outcome, or why it changed nothing.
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
        // The caller may have given up.
        let _ = self.reply.send(Ok(self.response));
    }
}

/// Decides which requests are refused first under overload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Requests of instances and callers.
    Normal,
    /// Requests of operators and of the replica's own controllers.
    High,
}

/// Places in each queue that only requests with [`Priority::High`] can take.
pub(super) const RESERVED_SLOTS: usize = 256;

impl Priority {
    pub(super) fn from_commands(commands: &[Command]) -> Self {
        let is_from_instance = |command: &Command| {
            matches!(
                command,
                Command::Register(_)
                    | Command::RegisterBatch(_)
                    | Command::SetStatus(_)
                    | Command::Deregister(_)
                    | Command::SyncInstances(_)
            )
        };
        if commands.iter().any(is_from_instance) {
            Self::Normal
        } else {
            Self::High
        }
    }

    /// The permits that such a request may use in a queue with `normal` permits for all requests.
    pub(super) fn permits(self, normal: usize) -> usize {
        match self {
            Self::Normal => normal,
            Self::High => normal + RESERVED_SLOTS,
        }
    }
}

/// The inputs of [`super::ready_handler::ReadyHandler`].
pub enum Input {
    /// Messages of a peer, checked by [`super::message::check`].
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
    /// Encoded commands. All or none of them are taken. Each has its own result.
    Propose(Vec<(Bytes, Reply<ProposalResult>)>),
    /// As `Propose`, with [`Priority::High`].
    ProposePriority(Vec<(Bytes, Reply<ProposalResult>)>),
    /// An encoded command that expires leases. It comes before the commands of callers, however
    /// many of them wait.
    ExpireLeases(Bytes, Reply<ProposalResult>),
    /// A linearizable read. The result is an index that is applied.
    Read(Reply<u64>),
    /// A change of members, with its record for the history. The result is the index of its entry,
    /// or `None` if nothing had to be changed.
    Change(Change, Record, Reply<Option<u64>>),
    /// Transfers the leadership to this replica, or to any. Answered when the transfer has begun.
    TransferLeadership(
        Option<ReplicaId>,
        oneshot::Sender<Result<(), LeaderTransferError>>,
    ),
    /// Whether messages to a peer arrived.
    Report(Report),
    /// The result of a snapshot task.
    Snapshot(SnapshotTaskDone),
    /// This replica was removed, and the others do not need it any more: stop.
    Removed,
    /// Transfer the leadership and stop.
    Stop,
}

/// A command has the weight 1, plus 1 for each multiple of this size. Large commands usually
/// register many instances.
const BYTES_PER_WEIGHT: usize = 512;

fn command_weight(command: &Bytes) -> usize {
    1 + command.len() / BYTES_PER_WEIGHT
}

impl Input {
    /// The weight that counts against the callers' part of the queue. Any input fits into an empty
    /// queue.
    pub(super) fn weight(&self) -> usize {
        match self {
            Self::Propose(proposals) | Self::ProposePriority(proposals) => {
                let commands = proposals.iter().map(|(command, _)| command_weight(command));
                commands.sum::<usize>().min(COMMANDS_MAX)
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
