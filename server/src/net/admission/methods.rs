//! The table of all requests that a replica serves. A request without a row is refused.
//!
//! The rows of the HTTP API are in `api/http/routes.rs`, each with its handler.

use self::Api::{Get, Grpc, Post};
use self::Kind::{Change, Follow, Keepalive, LongRead, Lookup, Peer, Stream, Subscription};
use crate::auth::access::Access::{
    self, Backup, Deploy, Identify, Operate, Probe, Read, Register, Replicate, Report,
};
use crate::callers::connected::Protocol::{self, Watch, Xds};
use crate::net::admission::refusal::Refusal;

/// A gRPC method or an HTTP route.
#[derive(Debug)]
pub(crate) struct Method {
    pub(crate) api: Api,
    /// In an HTTP route, `{name}` stands for one segment, and `{*name}` for the rest.
    pub(crate) path: &'static str,
    pub(super) access: Access,
    pub(super) kind: Kind,
    /// What a user does to send it, for error messages.
    pub(super) action: &'static str,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Api {
    Grpc,
    /// HTTP GET or HEAD. It changes nothing.
    Get,
    Post,
    Put,
    Delete,
}

/// Decides the maximum size of a request, and what it takes of a quota.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Kind {
    /// A small unary request that is answered at once.
    Lookup,
    /// A small unary request that reads a large part of the registry, or asks other replicas.
    LongRead,
    /// A unary request that goes through Raft.
    Change,
    /// A small request that waits for others: for the acks of all replicas, or for a scrape.
    Follow,
    /// The stream on which a caller follows routes. Refused under memory pressure.
    Subscription(Protocol),
    /// A stream or request that renews leases. Always admitted.
    Keepalive,
    /// Any other stream.
    Stream,
    /// A request between replicas. Raft messages are larger than those of clients.
    Peer,
}

const READS: &str = "read access";
const REGISTERS: &str = "registration of instances";
const REPLICATES: &str = "message between replicas";

/// The most frequent requests are first.
#[rustfmt::skip]
static GRPC: &[Method] = &[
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
    row("/trimtab.v1.Routing/Acks", Read, Follow, READS),
    row("/trimtab.v1.Routing/Shift", Deploy, Change, "trimtab switch, canary, shift or policy"),
    row("/trimtab.v1.Routing/Rollback", Deploy, Change, "trimtab rollback"),
    row("/trimtab.v1.Routing/Teardown", Deploy, Change, "trimtab teardown"),
    row("/trimtab.v1.Routing/AdjustInstance", Deploy, Change,
        "trimtab instance drain, undrain or capacity"),
    row("/trimtab.v1.Routing/Forget", Operate, Change, "trimtab forget"),

    row("/trimtab.v1.Rollouts/GetRollout", Read, LongRead, READS),
    row("/trimtab.v1.Rollouts/ListRollouts", Read, LongRead, READS),
    row("/trimtab.v1.Rollouts/InspectMetrics", Deploy, Follow, "trimtab check"),
    row("/trimtab.v1.Rollouts/StartRollout", Deploy, Change, "trimtab rollout start"),
    row("/trimtab.v1.Rollouts/SteerRollout", Deploy, Change,
        "trimtab rollout pause, resume, promote or abort"),

    row("/trimtab.v1.Sources/Sync", Access::Sync, Stream, "sync of a source"),
    row("/trimtab.v1.Sources/ListSources", Read, LongRead, READS),
    row("/trimtab.v1.Sources/AllowSource", Operate, Change, "trimtab source allow or deny"),
    row("/trimtab.v1.Sources/RemoveSource", Operate, Change, "trimtab source remove"),

    row("/trimtab.v1.Cluster/Status", Read, LongRead, READS),
    row("/trimtab.v1.Cluster/GetReplicaId", Identify, Lookup, READS),
    row("/trimtab.v1.Cluster/ListRevoked", Read, Lookup, READS),
    row("/trimtab.v1.Cluster/ListClients", Operate, LongRead, "trimtab auth callers"),
    row("/trimtab.v1.Cluster/SaveSnapshot", Backup, LongRead, "trimtab snapshot save"),
    row("/trimtab.v1.Cluster/Revoke", Operate, Change, "trimtab auth revoke or restore"),
    row("/trimtab.v1.Cluster/TestWebhook", Operate, LongRead, "trimtab cluster test-webhook"),
    row("/trimtab.v1.Cluster/AddReplica", Operate, Change, "trimtab cluster add"),
    row("/trimtab.v1.Cluster/PromoteReplica", Operate, Change, "trimtab cluster promote"),
    row("/trimtab.v1.Cluster/RemoveReplica", Operate, Change, "trimtab cluster remove"),
    row("/trimtab.v1.Cluster/ReadmitReplica", Operate, Change, "trimtab cluster readmit"),
    row("/trimtab.v1.Cluster/TransferLeadership", Operate, Change, "trimtab cluster transfer"),

    row("/trimtab.internal.v1.Peer/Raft", Replicate, Peer, REPLICATES),
    row("/trimtab.internal.v1.Peer/InstallSnapshot", Replicate, Peer, REPLICATES),
    row("/trimtab.internal.v1.Peer/ForwardKeepalives", Replicate, Peer, REPLICATES),
    row("/trimtab.internal.v1.Peer/Heartbeat", Replicate, Peer, REPLICATES),
    row("/trimtab.internal.v1.Peer/Query", Replicate, Peer, REPLICATES),
    row("/trimtab.internal.v1.Peer/Identify", Replicate, Peer, REPLICATES),

    row("/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources",
        Read, Subscription(Xds), READS),
    row("/envoy.service.load_stats.v3.LoadReportingService/StreamLoadStats",
        Report, Stream, "load report"),
    row("/opentelemetry.proto.collector.metrics.v1.MetricsService/Export",
        Report, Stream, "load report"),

    row("/grpc.health.v1.Health/Check", Read, Lookup, READS),
    row("/grpc.health.v1.Health/Watch", Read, Stream, READS),
    row("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Read, Stream, READS),
    row("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", Read, Stream, READS),
];

#[rustfmt::skip]
static EUREKA: &[Method] = &[
    get("/eureka/apps/delta", Read, Lookup),
    get("/eureka/apps", Read, Lookup),
    get("/eureka/apps/{app}", Read, Lookup),
    get("/eureka/vips/{name}", Read, Lookup),
    get("/eureka/apps/{app}/{id}", Read, Lookup),
    of_instance(Api::Put, "/eureka/apps/{app}/{id}", Keepalive),
    of_instance(Post, "/eureka/apps/{app}", Change),
    of_instance(Api::Delete, "/eureka/apps/{app}/{id}", Change),
    of_instance(Api::Put, "/eureka/apps/{app}/{id}/status", Change),
    of_instance(Api::Delete, "/eureka/apps/{app}/{id}/status", Change),
];

const fn row(path: &'static str, access: Access, kind: Kind, action: &'static str) -> Method {
    Method {
        api: Grpc,
        path,
        access,
        kind,
        action,
    }
}

pub(crate) const fn get(path: &'static str, access: Access, kind: Kind) -> Method {
    Method {
        api: Get,
        ..row(path, access, kind, READS)
    }
}

pub(crate) const fn post(path: &'static str, access: Access, action: &'static str) -> Method {
    Method {
        api: Post,
        ..row(path, access, Change, action)
    }
}

const fn of_instance(api: Api, path: &'static str, kind: Kind) -> Method {
    Method {
        api,
        ..row(path, Register, kind, REGISTERS)
    }
}

impl Api {
    fn of(verb: &http::Method) -> Option<Api> {
        match *verb {
            http::Method::GET | http::Method::HEAD => Some(Get),
            http::Method::POST => Some(Post),
            http::Method::PUT => Some(Api::Put),
            http::Method::DELETE => Some(Api::Delete),
            _ => None,
        }
    }
}

impl Method {
    pub(super) fn find_grpc(path: &str) -> Result<&'static Method, Refusal> {
        let found = GRPC.iter().find(|method| method.path == path);
        found.ok_or(Refusal::UnknownMethod)
    }

    pub(super) fn find_http(
        all: &[&'static Method],
        verb: &http::Method,
        path: &str,
    ) -> Result<&'static Method, Refusal> {
        let api = Api::of(verb);
        let routes = || {
            all.iter()
                .copied()
                .filter(|method| matches(method.path, path))
        };
        if let Some(method) = routes().find(|method| Some(method.api) == api) {
            return Ok(method);
        }
        let has = |api| routes().any(|method| method.api == api);
        Err(match (has(Get), has(Post)) {
            (true, true) => Refusal::WrongHttpMethod("GET, HEAD, POST"),
            (true, false) => Refusal::WrongHttpMethod("GET, HEAD"),
            (false, true) => Refusal::WrongHttpMethod("POST"),
            (false, false) => Refusal::UnknownMethod,
        })
    }

    pub(super) fn find_eureka(verb: &http::Method, path: &str) -> Result<&'static Method, Refusal> {
        let path = path
            .trim_end_matches('/')
            .replacen("/eureka/uncached/", "/eureka/", 1);
        let found = EUREKA
            .iter()
            .find(|method| Some(method.api) == Api::of(verb) && matches(method.path, &path));
        found.ok_or(Refusal::UnknownMethod)
    }

    /// The name of a gRPC method, or the path of an HTTP route.
    pub(super) fn name(&self) -> &'static str {
        match self.api {
            Grpc => self.path.rsplit('/').next().unwrap_or_default(),
            _ => self.path,
        }
    }

    /// Whether memory pressure never delays it. Without TLS, only the method tells that a client is
    /// an operator or a replica.
    pub(super) fn is_essential(&self) -> bool {
        self.kind == Keepalive
            || matches!(
                self.access,
                Access::Sync | Deploy | Backup | Operate | Probe | Replicate
            )
    }
}

fn matches(route: &str, path: &str) -> bool {
    let mut segments = path.split('/');
    for expected in route.split('/') {
        match segments.next() {
            Some(segment) if segment == expected => {}
            Some("") | None => return false,
            Some(_) if expected.starts_with("{*") => return true,
            Some(_) if expected.starts_with('{') => {}
            Some(_) => return false,
        }
    }
    segments.next().is_none()
}
