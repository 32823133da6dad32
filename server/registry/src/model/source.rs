//! Sources: systems that know all their instances, such as one Kubernetes cluster.
//!
//! A *synced* instance comes from a source. It has no lease, and stays until its source or an
//! operator removes it. Its source knows which process has an address, so it is not in the index of
//! addresses.

use std::fmt;

use crate::model::command::{Change, KnownRoute};
use crate::model::instance::{Capacity, Metadata, Status};
use crate::model::name::{
    Address, GroupName, InstanceId, NAME_BYTES_MAX, ServiceName, TlsIdentity, Zone, check_name,
};
use crate::model::text::{Identity, check_line, checked_text};

/// The longest workload, in bytes: a kind and the name of a Kubernetes object.
pub const WORKLOAD_BYTES_MAX: usize = 320;

checked_text!(
    /// The name of a source.
    SourceName,
    "source",
    check_label
);
checked_text!(
    /// The part of a source that one team controls.
    Namespace,
    "namespace",
    check_label
);
checked_text!(
    /// What runs an instance, such as `deployment/catalog-v42`; may be empty.
    Workload,
    "workload",
    |value| check_line(
        value,
        WORKLOAD_BYTES_MAX,
        "must be at most 320 bytes, without control characters"
    )
);

fn check_label(value: &str) -> Result<(), &'static str> {
    let rule = "must be 1 to 63 of [a-z0-9._-], starting and ending with a letter or digit";
    if value.bytes().any(|byte| byte.is_ascii_uppercase()) {
        return Err(rule);
    }
    check_name(value, NAME_BYTES_MAX, rule)
}

/// One namespace of one source. Shown as `SOURCE/NAMESPACE`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceNamespace {
    /// The source.
    pub source: SourceName,
    /// The namespace.
    pub namespace: Namespace,
}

impl fmt::Display for SourceNamespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.source, self.namespace)
    }
}

/// Where a synced instance comes from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// Its source and namespace.
    pub from: SourceNamespace,
    /// What runs it.
    pub workload: Workload,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.workload.as_str() {
            "" => write!(f, "the instances in {}", self.from),
            workload => write!(f, "{workload} in {}", self.from),
        }
    }
}

/// The namespaces that may have instances of one service, sorted. It stays when the last one is
/// denied, so that the service is not new again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Allowed {
    pub(crate) namespaces: Vec<SourceNamespace>,
    /// Whether an operator has allowed or denied one. Reports of sources then add none.
    pub(crate) is_confirmed: bool,
}

/// An instance as its source describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncedInstance {
    /// The instance id, unique within the service.
    pub id: InstanceId,
    /// The release it runs.
    pub group: GroupName,
    /// The address that callers connect to.
    pub address: Address,
    /// Its failure domain.
    pub zone: Zone,
    /// Its weight within the group.
    pub capacity: Capacity,
    /// Further attributes for callers.
    pub metadata: Metadata,
    /// SUSPECT: the source cannot tell whether it runs.
    pub status: Status,
    /// The identity that its certificate must prove. `None`: it serves plain text.
    pub tls_identity: Option<TlsIdentity>,
    /// The namespace that controls it.
    pub namespace: Namespace,
    /// What runs it.
    pub workload: Workload,
}

/// What a source stored about a service of a lost cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownService {
    /// The last route.
    pub route: KnownRoute,
    /// The namespaces of the source that were allowed.
    pub namespaces: Vec<Namespace>,
    /// The groups that were being torn down.
    pub retiring: Vec<GroupName>,
}

/// Changes the instances that one source has of one service. An instance that is refused does not
/// affect the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncInstances {
    /// The term of the leader that accepted the stream of the source. The command is refused in
    /// another term, because another stream may be active then.
    pub term: u64,
    /// The source.
    pub source: SourceName,
    /// The service.
    pub service: ServiceName,
    /// The new and changed instances, oldest first.
    pub put: Vec<SyncedInstance>,
    /// The instances to remove.
    pub remove: Vec<InstanceId>,
    /// See [`KnownService`].
    pub known: Option<Box<KnownService>>,
    /// The identity of the client. Empty without TLS.
    pub identity: Identity,
    /// The time of the request, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

/// Allows the instances of one namespace in a service, or denies and removes them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllowSource {
    /// The service. It need not exist.
    pub service: ServiceName,
    /// The namespace.
    pub from: SourceNamespace,
    /// Deny the instances.
    pub deny: bool,
    /// Author, reason and time.
    pub change: Change,
}

/// Removes all instances of a source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoveSource {
    /// The source.
    pub source: SourceName,
    /// Author, reason and time.
    pub change: Change,
}
