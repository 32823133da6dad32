//! The commands of sources, and those of operators about sources.

use crate::model::command::{Change, KnownRoute};
use crate::model::instance::{Capacity, Metadata, Status};
use crate::model::name::{Address, GroupName, InstanceId, ServiceName, TlsIdentity, Zone};
use crate::model::rollout::Exit;
use crate::model::source::{Namespace, SourceName, SourceNamespace, Workload};
use crate::model::text::{Identity, Reason};
use crate::model::timestamp::Timestamp;

/// An instance as its source describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncedInstance {
    /// The instance id, unique within the service.
    pub id: InstanceId,
    /// The group, which is the release that the instance runs.
    pub group: GroupName,
    /// The address that callers connect to.
    pub address: Address,
    /// The failure domain of the instance.
    pub zone: Zone,
    /// The weight of the instance within its group.
    pub capacity: Capacity,
    /// Further attributes for callers.
    pub metadata: Metadata,
    /// The status of the instance. SUSPECT means that the source cannot tell whether it runs.
    pub status: Status,
    /// The identity that the instance's certificate must prove. `None` if it serves plain text.
    pub tls_identity: Option<TlsIdentity>,
    /// The namespace that controls the instance.
    pub namespace: Namespace,
    /// The workload that runs the instance.
    pub workload: Workload,
    /// The last time that the program of the instance ended, and how.
    pub last_exit: Option<Exit>,
    /// Why the instance is not READY.
    pub reason: Reason,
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
    /// The time of the request.
    pub at: Timestamp,
}

/// Allows the instances of one namespace in a service, or denies and removes them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllowSource {
    /// The service. It need not exist.
    pub service: ServiceName,
    /// The namespace.
    pub from: SourceNamespace,
    /// Whether to deny and remove the instances, instead of allowing them.
    pub deny: bool,
    /// Author, reason and time.
    pub change: Change,
}

/// Removes all instances of a source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoveSource {
    /// If set, only the instances of this namespace are removed.
    pub namespace: Option<Namespace>,
    /// The source.
    pub source: SourceName,
    /// Author, reason and time.
    pub change: Change,
}
