//! The access that each request needs, and the roles that have it (pure).

use trimtab_tls::Role;

/// Maximum size of a message of a client, in bytes: 10,000 leases with the longest names.
pub const REQUEST_BYTES_MAX: usize = 4 << 20;

/// Maximum size of a unary request that only reads, in bytes. The largest has 64 names.
const READ_REQUEST_BYTES_MAX: usize = 64 << 10;

/// What a request does.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Access {
    /// Reads services, instances, routes and the state of the cluster.
    Read,
    /// Reports the load of instances. It influences warnings, and checks that refuse a change.
    Report,
    /// Registers instances of the client's own service, and keeps them registered.
    Register,
    /// Changes routes, instances, services or replicas, or saves the state.
    Operate,
    /// Speaks for a replica.
    Replicate,
}

/// What the client of a connection has proven.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Subject {
    /// A certificate that gives a role.
    Role(Role),
    /// A certificate that gives none.
    Stranger,
    /// TLS without a certificate. Only some listeners accept it.
    Anonymous,
    /// The connection has no TLS, and the settings of the replica allow that.
    PlainText,
}

/// The access that a request needs, by its path: `/package.Service/Method`. `None`: there is no
/// such request, and it is refused.
pub fn needed_access(path: &str) -> Option<Access> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    Some(match (service, method) {
        ("trimtab.v1.Discovery", "Resolve" | "Watch" | "ListServices") => Access::Read,
        (
            "trimtab.v1.Registration",
            "Register" | "RegisterBatch" | "Keepalive" | "SetStatus" | "Deregister",
        ) => Access::Register,
        (
            "trimtab.v1.Routing",
            "GetRevision" | "GetRoute" | "History" | "Describe" | "DescribeAll" | "Acks",
        ) => Access::Read,
        ("trimtab.v1.Routing", "Shift" | "Rollback" | "Teardown" | "AdjustInstance" | "Forget") => {
            Access::Operate
        }
        ("trimtab.v1.Cluster", "Status" | "GetReplicaId" | "ListRevoked") => Access::Read,
        (
            "trimtab.v1.Cluster",
            "ListClients" | "AddReplica" | "PromoteReplica" | "RemoveReplica"
            | "TransferLeadership" | "SaveSnapshot" | "Revoke",
        ) => Access::Operate,
        (
            "trimtab.internal.v1.Peer",
            "Raft" | "InstallSnapshot" | "ForwardKeepalives" | "CollectAcks" | "Identify"
            | "ReplicaStatus" | "ListOwnClients",
        ) => Access::Replicate,
        ("envoy.service.discovery.v3.AggregatedDiscoveryService", "StreamAggregatedResources") => {
            Access::Read
        }
        ("envoy.service.load_stats.v3.LoadReportingService", "StreamLoadStats") => Access::Report,
        ("grpc.health.v1.Health", "Check" | "Watch")
        | (
            "grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection",
            "ServerReflectionInfo",
        ) => Access::Read,
        _ => return None,
    })
}

/// The maximum size of a request with one message, in bytes. `None`: the client sends a stream of
/// messages.
pub fn unary_bytes_max(path: &str) -> Option<usize> {
    match (path.rsplit('/').next(), needed_access(path)?) {
        (Some("Watch" | "Keepalive" | "StreamAggregatedResources" | "StreamLoadStats"), _) => None,
        (Some("ServerReflectionInfo"), _) => None,
        // Also without TLS, where the client is not known as a replica.
        (_, Access::Replicate) => None,
        (_, Access::Read | Access::Report) => Some(READ_REQUEST_BYTES_MAX),
        (_, Access::Register | Access::Operate) => Some(REQUEST_BYTES_MAX),
    }
}

/// Whether a request reads a large part of the registry.
pub fn is_long_read(path: &str) -> bool {
    matches!(
        path,
        "/trimtab.v1.Discovery/ListServices"
            | "/trimtab.v1.Routing/History"
            | "/trimtab.v1.Routing/Describe"
            | "/trimtab.v1.Routing/DescribeAll"
            | "/trimtab.v1.Cluster/Status"
    )
}

/// What a user does that sends a request: a command, if there is one.
pub fn action(request: &str) -> &'static str {
    match request {
        "Shift" => "trimtab switch, canary, shift or policy",
        "Rollback" => "trimtab rollback",
        "Teardown" => "trimtab teardown",
        "AdjustInstance" => "trimtab instance drain, undrain or capacity",
        "Forget" => "trimtab forget",
        "ListClients" => "trimtab auth callers",
        "Revoke" => "trimtab auth revoke or restore",
        "AddReplica" => "trimtab cluster add",
        "PromoteReplica" => "trimtab cluster promote",
        "RemoveReplica" => "trimtab cluster remove",
        "TransferLeadership" => "trimtab cluster transfer",
        "SaveSnapshot" => "trimtab snapshot save",
        "Register" | "RegisterBatch" | "Keepalive" | "SetStatus" | "Deregister" => {
            "registration of instances"
        }
        "StreamLoadStats" => "load report",
        "Raft" | "InstallSnapshot" | "ForwardKeepalives" | "CollectAcks" | "Identify"
        | "ReplicaStatus" | "ListOwnClients" => "message between replicas",
        _ => "read access",
    }
}

/// The command that makes a certificate for a role.
pub fn issue_command(role: &Role) -> String {
    let host = match role {
        Role::Replica(_) => " --host HOST",
        _ => "",
    };
    format!("trimtab cert issue {role}{host} --out DIR")
}

/// Whether a client has an access. `is_expired`: its certificate has expired, and its grace period
/// has not. Then it may read and keep its instances registered, so that calls continue. Replicas go
/// on too: without them no instance stays registered.
pub fn allows(subject: &Subject, access: Access, is_expired: bool) -> bool {
    let reads = matches!(access, Access::Read | Access::Report);
    match subject {
        Subject::PlainText | Subject::Role(Role::Replica(_)) => true,
        Subject::Role(Role::Operator(_)) if is_expired => reads,
        Subject::Role(Role::Operator(_)) => access != Access::Replicate,
        Subject::Role(Role::Service(_)) => reads || access == Access::Register,
        Subject::Role(Role::Reader(_)) => reads,
        Subject::Anonymous => access == Access::Read,
        Subject::Stranger => false,
    }
}

impl Access {
    /// The role that an error names.
    pub fn needed_role(self) -> &'static str {
        match self {
            Access::Read | Access::Report => "reader",
            Access::Register => "service/NAME",
            Access::Operate => "operator/NAME",
            Access::Replicate => "replica/ID",
        }
    }
}
