//! The table of all requests that a replica serves. A request without a row is refused.

use self::Kind::{
    Change, Keepalive, LongRead, Lookup, Page, Peer, Stream, Subscription, WaitForAcks,
};
use crate::auth::access::Access::{self, Operate, Read, Register, Replicate, Report};
use crate::callers::connected::Protocol::{self, Watch, Xds};

/// A gRPC method or an HTTP route.
#[derive(Debug)]
pub(super) struct Method {
    pub(super) path: &'static str,
    pub(super) access: Access,
    pub(super) kind: Kind,
    /// What a user does to send it, for error messages.
    pub(super) action: &'static str,
}

/// Decides the maximum size of a request, and what it takes of a quota.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Kind {
    /// A small unary request that is answered at once.
    Lookup,
    /// A small unary request that reads a large part of the registry, or asks other replicas.
    LongRead,
    /// A unary request that goes through Raft.
    Change,
    /// A small request with a stream of responses.
    WaitForAcks,
    /// The stream on which a caller follows routes. Refused under memory pressure.
    Subscription(Protocol),
    /// A stream that renews leases. Always admitted.
    Keepalive,
    /// Any other stream.
    Stream,
    /// A request between replicas. Raft messages are larger than those of clients.
    Peer,
    /// An HTTP request without a body.
    Page,
}

const READS: &str = "read access";
const REGISTERS: &str = "registration of instances";
const REPLICATES: &str = "message between replicas";

/// The most frequent requests are first.
#[rustfmt::skip]
static METHODS: &[Method] = &[
    row("/trimtab.v1.Discovery/Resolve", Read, Lookup, READS),
    row("/trimtab.v1.Discovery/Watch", Read, Subscription(Watch), READS),
    row("/trimtab.v1.Discovery/ListServices", Read, LongRead, READS),

    row("/trimtab.v1.Registration/Register", Register, Change, REGISTERS),
    row("/trimtab.v1.Registration/RegisterBatch", Register, Change, REGISTERS),
    row("/trimtab.v1.Registration/SetStatus", Register, Change, REGISTERS),
    row("/trimtab.v1.Registration/Deregister", Register, Change, REGISTERS),
    row("/trimtab.v1.Registration/Keepalive", Register, Keepalive, REGISTERS),

    row("/trimtab.v1.Routing/GetRevision", Read, Lookup, READS),
    row("/trimtab.v1.Routing/GetRoute", Read, Lookup, READS),
    row("/trimtab.v1.Routing/History", Read, LongRead, READS),
    row("/trimtab.v1.Routing/Describe", Read, LongRead, READS),
    row("/trimtab.v1.Routing/DescribeAll", Read, LongRead, READS),
    row("/trimtab.v1.Routing/Acks", Read, WaitForAcks, READS),
    row("/trimtab.v1.Routing/Shift", Operate, Change, "trimtab switch, canary, shift or policy"),
    row("/trimtab.v1.Routing/Rollback", Operate, Change, "trimtab rollback"),
    row("/trimtab.v1.Routing/Teardown", Operate, Change, "trimtab teardown"),
    row("/trimtab.v1.Routing/AdjustInstance", Operate, Change,
        "trimtab instance drain, undrain or capacity"),
    row("/trimtab.v1.Routing/Forget", Operate, Change, "trimtab forget"),

    row("/trimtab.v1.Rollouts/GetRollout", Read, LongRead, READS),
    row("/trimtab.v1.Rollouts/ListRollouts", Read, LongRead, READS),
    row("/trimtab.v1.Rollouts/StartRollout", Operate, Change, "trimtab rollout start"),
    row("/trimtab.v1.Rollouts/SteerRollout", Operate, Change,
        "trimtab rollout pause, resume, promote or abort"),

    row("/trimtab.v1.Cluster/Status", Read, LongRead, READS),
    row("/trimtab.v1.Cluster/GetReplicaId", Read, Lookup, READS),
    row("/trimtab.v1.Cluster/ListRevoked", Read, Lookup, READS),
    row("/trimtab.v1.Cluster/ListClients", Operate, LongRead, "trimtab auth callers"),
    row("/trimtab.v1.Cluster/SaveSnapshot", Operate, LongRead, "trimtab snapshot save"),
    row("/trimtab.v1.Cluster/Revoke", Operate, Change, "trimtab auth revoke or restore"),
    row("/trimtab.v1.Cluster/AddReplica", Operate, Change, "trimtab cluster add"),
    row("/trimtab.v1.Cluster/PromoteReplica", Operate, Change, "trimtab cluster promote"),
    row("/trimtab.v1.Cluster/RemoveReplica", Operate, Change, "trimtab cluster remove"),
    row("/trimtab.v1.Cluster/TransferLeadership", Operate, Change, "trimtab cluster transfer"),

    row("/trimtab.internal.v1.Peer/Raft", Replicate, Peer, REPLICATES),
    row("/trimtab.internal.v1.Peer/InstallSnapshot", Replicate, Peer, REPLICATES),
    row("/trimtab.internal.v1.Peer/ForwardKeepalives", Replicate, Peer, REPLICATES),
    row("/trimtab.internal.v1.Peer/Poll", Replicate, Peer, REPLICATES),
    row("/trimtab.internal.v1.Peer/Acks", Replicate, Peer, REPLICATES),
    row("/trimtab.internal.v1.Peer/Load", Replicate, Peer, REPLICATES),
    row("/trimtab.internal.v1.Peer/Alarms", Replicate, Peer, REPLICATES),
    row("/trimtab.internal.v1.Peer/RolloutCheckpoints", Replicate, Peer, REPLICATES),
    row("/trimtab.internal.v1.Peer/Identify", Replicate, Peer, REPLICATES),
    row("/trimtab.internal.v1.Peer/ReplicaStatus", Replicate, Peer, REPLICATES),
    row("/trimtab.internal.v1.Peer/ListOwnClients", Replicate, Peer, REPLICATES),

    row("/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources",
        Read, Subscription(Xds), READS),
    row("/envoy.service.load_stats.v3.LoadReportingService/StreamLoadStats",
        Report, Stream, "load report"),

    row("/grpc.health.v1.Health/Check", Read, Lookup, READS),
    row("/grpc.health.v1.Health/Watch", Read, Stream, READS),
    row("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Read, Stream, READS),
    row("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", Read, Stream, READS),

    row("/metrics", Read, Page, READS),
];

const fn row(path: &'static str, access: Access, kind: Kind, action: &'static str) -> Method {
    Method {
        path,
        access,
        kind,
        action,
    }
}

impl Method {
    pub(super) fn find(path: &str) -> Option<&'static Method> {
        METHODS.iter().find(|method| method.path == path)
    }

    /// The last part of the path.
    pub(super) fn name(&self) -> &'static str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    /// Whether memory pressure never delays it. Without TLS, only the method tells that a client is
    /// an operator or a replica.
    pub(super) fn is_essential(&self) -> bool {
        matches!(self.access, Operate | Replicate) || self.kind == Keepalive
    }
}
