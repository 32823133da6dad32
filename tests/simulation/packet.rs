//! The nodes of a run, and the messages between them.

use bytes::Bytes;
use trimtab_proto::internal::v1::LoadResponse;
use trimtab_proto::v1::{WatchRequest, WatchResponse};
use trimtab_registry::command::MoveRollout;
use trimtab_registry::group::GroupState;
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::name::{GroupName, InstanceId, ServiceName};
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
}

/// A message that travels on its own. Packets may arrive in any order.
#[derive(Debug, Clone)]
pub(crate) enum Packet {
    /// A Raft message, encoded as on the wire.
    Raft {
        /// The ids of the data directories of the sender and of the receiver.
        disks: (u64, u64),
        bytes: Bytes,
        is_snapshot: bool,
        is_proposal: bool,
    },
    Call(Call),
    Response(Response),
}

/// A message on a watch stream. These messages arrive in order.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "few are on their way at a time")]
pub(crate) enum StreamMessage {
    /// To the replica: a caller opens the stream.
    Opened,
    Request(WatchRequest),
    Response(WatchResponse),
    /// The other end is gone, or refuses the stream.
    Ended,
}

/// A request to a replica.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    /// An id that the sender chooses.
    pub(crate) id: u64,
    /// The nodes that the answer must pass, the last one first.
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
    /// Asks whether the callers of all replicas have confirmed this revision.
    Acks {
        services: Vec<ServiceName>,
        revision: u64,
    },
    /// A replica asks another one which revisions its callers have confirmed.
    Observe(Vec<ServiceName>),
    /// The leader asks another replica for the totals of reported calls.
    Totals(Vec<ServiceName>),
    /// A replica proposes a move of a rollout that it has decided itself.
    Move(MoveRollout),
    /// A change of the members. The sender gives up at `until`.
    Change {
        change: Change,
        until: u64,
    },
    /// A transfer of leadership to this replica.
    Transfer(ReplicaId),
    /// Asks whether the replica with this data directory was removed.
    WasRemoved(u64),
    /// Asks whether this replica is a voter.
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
    /// Nothing was done.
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
    /// The totals of this replica.
    Totals(ReplicaId, LoadResponse),
    /// The members were changed at this index. `None`: they were already as requested.
    Changed(Option<u64>),
    /// The leader refused the change of the members. Nothing was done.
    Rejected,
    /// What the replica knows about the removal of the sender, if there was one.
    Removed(Option<RemovalNotice>),
    /// Whether this replica is a voter.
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
    pub(crate) instances: Vec<InstanceId>,
}

/// The revision of a service that a caller has confirmed.
#[derive(Debug, Clone)]
pub(crate) struct Confirmed {
    pub(crate) service: ServiceName,
    pub(crate) caller_id: String,
    pub(crate) revision: u64,
}

/// The confirmations that one replica has received from its callers.
#[derive(Debug, Clone)]
pub(crate) struct Observed {
    pub(crate) from: ReplicaId,
    pub(crate) confirmed: Vec<Confirmed>,
    /// The members that the replica knows.
    pub(crate) members: Vec<ReplicaId>,
}

/// The answer to [`Request::Acks`].
#[derive(Debug, Clone)]
pub(crate) struct Tally {
    /// When the replica began to ask the others.
    pub(crate) since: u64,
    /// The members that the replica knew, with the ids of their data directories.
    pub(crate) members: Vec<(ReplicaId, u64)>,
    /// Whether every caller has confirmed the revision, and every replica has answered.
    pub(crate) is_complete: bool,
}

/// What a node sends, and when it wakes up next.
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
