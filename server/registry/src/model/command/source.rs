//! Commands for syncing and managing sources.

use crate::model::command::{Change, KnownRoute};
use crate::model::instance::{Capacity, Metadata, Status};
use crate::model::name::{Address, GroupName, InstanceId, ServiceName, TlsIdentity, Zone};
use crate::model::rollout::Exit;
use crate::model::source::{Namespace, SourceName, SourceNamespace, Workload};
use crate::model::text::{Identity, Reason};
use crate::model::timestamp::Timestamp;

/// An instance as reported by its source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncedInstance {
    /// The instance ID, unique within the service.
    pub id: InstanceId,
    /// The group (release) that the instance belongs to.
    pub group: GroupName,
    /// The address that callers connect to.
    pub address: Address,
    /// The instance's failure domain.
    pub zone: Zone,
    /// The instance's relative weight within its group.
    pub capacity: Capacity,
    /// Key-value pairs published to callers.
    pub metadata: Metadata,
    /// The instance's status. SUSPECT means that the source can't tell whether the instance is
    /// running.
    pub status: Status,
    /// The identity in the instance's certificate, or `None` if it serves plaintext.
    pub tls_identity: Option<TlsIdentity>,
    /// The namespace that the instance belongs to.
    pub namespace: Namespace,
    /// The workload that runs the instance.
    pub workload: Workload,
    /// The instance's most recent process exit.
    pub last_exit: Option<Exit>,
    /// Why the instance is not READY.
    pub reason: Reason,
}

/// A source's saved copy of a service's state, used to recover from data loss.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownService {
    /// The last known route.
    pub route: KnownRoute,
    /// The source's namespaces that were allowed for the service.
    pub namespaces: Vec<Namespace>,
    /// The groups that were being torn down.
    pub retiring: Vec<GroupName>,
}

/// Updates the instances that a source provides for one service. Each instance is accepted or
/// rejected individually.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncInstances {
    /// The term in which the leader accepted the source's stream. The command is rejected in any
    /// other term, because a newer stream may have taken over.
    pub term: u64,
    /// The source name.
    pub source: SourceName,
    /// The service name.
    pub service: ServiceName,
    /// The new and changed instances, oldest first.
    pub put: Vec<SyncedInstance>,
    /// The instances to remove.
    pub remove: Vec<InstanceId>,
    /// State that the source saved from a previous cluster, if any.
    pub known: Option<Box<KnownService>>,
    /// The client's authenticated identity. Empty without TLS.
    pub identity: Identity,
    /// When the request was received.
    pub at: Timestamp,
}

/// Allows or denies a namespace for a service. Denying a namespace also removes that namespace's
/// instances from the service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllowSource {
    /// The service, which doesn't have to exist yet.
    pub service: ServiceName,
    /// The namespace to allow or deny.
    pub from: SourceNamespace,
    /// Whether to deny and remove the instances, instead of allowing them.
    pub deny: bool,
    /// Request metadata, such as the author and reason.
    pub change: Change,
}

/// Removes all instances of a source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoveSource {
    /// If set, only the instances of this namespace are removed.
    pub namespace: Option<Namespace>,
    /// The source name.
    pub source: SourceName,
    /// Request metadata, such as the author and reason.
    pub change: Change,
}
