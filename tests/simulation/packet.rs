//! Simulated network nodes and the messages they exchange.

use bytes::Bytes;
use trimtab_proto::internal::v1::LoadResponse;
use trimtab_proto::v1::{WatchRequest, WatchResponse};
use trimtab_registry::command::MoveRollout;
use trimtab_registry::group::GroupState;
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::policy::RoutePolicy;
use trimtab_registry::rejection::Rejection;
use trimtab_registry::replica::ReplicaId;
use trimtab_server::raft::conf_change::Change;
use trimtab_server::raft::removal::RemovalNotice;

/// A node on the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Node {
    Replica(ReplicaId),
    Instance(usize),
    Script(usize),
    Caller(usize),
    /// Adds, removes and replaces replicas.
    Operator,
    /// Checks that linearizable reads are never stale.
    Reader,
}

/// A standalone message. Packets may arrive in any order.
#[derive(Debug, Clone)]
pub(crate) enum Packet {
    /// A Raft message, encoded as on the wire.
    Raft {
        /// The sender's and receiver's disk IDs.
        disks: (u64, u64),
        bytes: Bytes,
        is_snapshot: bool,
        is_proposal: bool,
    },
    Call(Call),
    Response(Response),
}

impl Packet {
    /// Real connections never deliver duplicates, but Raft should tolerate them for everything
    /// except proposals.
    pub(crate) fn may_be_duplicated(&self) -> bool {
        matches!(self, Self::Raft { is_proposal, .. } if !is_proposal)
    }
}

/// A message on a watch stream. These messages arrive in order.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "few are in flight at a time")]
pub(crate) enum StreamMessage {
    /// Tells the replica that a caller has opened the stream.
    Opened,
    Request(WatchRequest),
    Response(WatchResponse),
    /// The other end disconnected or rejected the stream.
    Ended,
}

/// A request to a replica.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    /// Chosen by the sender to match the response to the request.
    pub(crate) id: u64,
    /// The response's return path, as a stack with the next hop last.
    pub(crate) path: Vec<Node>,
    pub(crate) request: Request,
}

#[derive(Debug, Clone)]
pub(crate) enum Request {
    /// An encoded command.
    Propose(Bytes),
    /// A linearizable read.
    Read(Vec<ServiceName>),
    Renew {
        via: ReplicaId,
        key: LeaseKey,
    },
    Broken {
        via: ReplicaId,
        key: LeaseKey,
    },
    /// Asks whether every caller in the cluster has acked this revision.
    Acks {
        services: Vec<ServiceName>,
        revision: u64,
    },
    /// Asks a peer which revisions its callers have acked.
    Observe(Vec<ServiceName>),
    /// The leader's poll for a replica's request totals.
    Totals(Vec<ServiceName>),
    /// A rollout move that a replica sends to itself to propose.
    Move(MoveRollout),
    /// A membership change, with the sender's deadline.
    Change {
        change: Change,
        until: u64,
    },
    /// Transfers leadership to the given replica.
    Transfer(ReplicaId),
    /// Asks whether the replica with the given disk ID was removed.
    WasRemoved(u64),
    /// Asks whether the given replica is a voter.
    IsVoter(ReplicaId),
}

#[derive(Debug, Clone)]
pub(crate) struct Response {
    pub(crate) id: u64,
    pub(crate) path: Vec<Node>,
    pub(crate) reply: Reply,
}

#[derive(Debug, Clone)]
pub(crate) enum Reply {
    /// The command was applied at this index, with this result.
    Decided {
        index: u64,
        result: Result<Outcome, Rejection>,
    },
    /// The request failed without taking effect.
    NotDone,
    /// The command may have been applied.
    Unknown,
    /// The routes at this revision.
    Read(u64, Vec<RouteRead>),
    Renewed {
        lost: bool,
        retire: bool,
    },
    Acks(Tally),
    Observed(Observed),
    /// A replica's request totals.
    Totals(ReplicaId, LoadResponse),
    /// The membership change's log index, or `None` if it was a no-op.
    Changed(Option<u64>),
    /// The leader rejected the membership change.
    Rejected,
    /// A removal notice, if the requester is known to have been removed.
    Removed(Option<RemovalNotice>),
    /// Whether the given replica is a voter.
    Voter(ReplicaId, bool),
}

/// The result of a linearizable read for one service.
#[derive(Debug, Clone)]
pub(crate) struct RouteRead {
    pub(crate) service: ServiceName,
    pub(crate) revision: u64,
    pub(crate) route: String,
    pub(crate) policy: RoutePolicy,
    pub(crate) groups: Vec<(GroupName, GroupState)>,
}

/// A caller's ack for one service.
#[derive(Debug, Clone)]
pub(crate) struct Confirmed {
    pub(crate) service: ServiceName,
    pub(crate) caller_id: String,
    pub(crate) revision: u64,
}

/// The acks that one replica has received from its callers.
#[derive(Debug, Clone)]
pub(crate) struct Observed {
    pub(crate) from: ReplicaId,
    pub(crate) confirmed: Vec<Confirmed>,
    /// The membership according to that replica.
    pub(crate) members: Vec<ReplicaId>,
}

/// The response to [`Request::Acks`].
#[derive(Debug, Clone)]
pub(crate) struct Tally {
    /// When ack collection started.
    pub(crate) since: u64,
    /// The members known to the collecting replica, with their disk IDs.
    pub(crate) members: Vec<(ReplicaId, u64)>,
    /// Whether every replica responded and every caller has acked the revision.
    pub(crate) is_complete: bool,
}

/// A node's outgoing packets and requested wake-ups.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    pub(crate) sends: Vec<(Node, Packet)>,
    /// The delays until the next wake-ups, in milliseconds.
    pub(crate) wakes: Vec<u64>,
}

impl Outbox {
    pub(crate) fn call(&mut self, me: Node, to: ReplicaId, id: u64, request: Request) {
        let path = vec![me];
        let call = Call { id, path, request };
        self.sends.push((Node::Replica(to), Packet::Call(call)));
    }

    pub(crate) fn respond(&mut self, id: u64, mut path: Vec<Node>, reply: Reply) {
        if let Some(to) = path.pop() {
            self.sends
                .push((to, Packet::Response(Response { id, path, reply })));
        }
    }
}
