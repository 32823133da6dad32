//! Events: the effects of an applied command, for other parts of the server.

use std::sync::Arc;

use crate::model::cluster_changes::ClusterChange;
use crate::model::history::RouteChange;
use crate::model::instance::{Instance, LeaseKey, Ttl};
use crate::model::name::{GroupName, ServiceName, Zone};
use crate::model::revision::Revision;
use crate::model::text::Identity;
use crate::model::timestamp::Timestamp;

/// One effect of an applied command. The events of a command are in the order
/// in which they took effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The service has a new view. At most once per service and command.
    ServiceChanged(ServiceName),
    /// The service ended at this revision, and has no view any more.
    ServiceEnded(ServiceName, Revision),
    /// An instance registered.
    LeaseGranted {
        /// The new lease.
        key: LeaseKey,
        /// How long the lease lasts without a keepalive.
        ttl: Ttl,
        /// The instance's failure domain.
        zone: Zone,
        /// Whether the instance is leaving: see [`Event::LeaseLeaving`].
        leaving: bool,
    },
    /// An instance started or stopped leaving: it drains, or its group is torn down.
    LeaseLeaving {
        /// The lease.
        key: LeaseKey,
        /// Whether the instance is leaving.
        leaving: bool,
    },
    /// A lease became SUSPECT.
    LeaseSuspected {
        /// The lease.
        key: LeaseKey,
        /// The revision of this change. A command that expires the lease must
        /// name this revision.
        since: Revision,
    },
    /// A SUSPECT lease was renewed.
    LeaseRevived {
        /// The lease.
        key: LeaseKey,
    },
    /// A lease ended: its instance deregistered, expired or registered again.
    LeaseEnded {
        /// The lease.
        key: LeaseKey,
    },
    /// Instances registered, or left the registry. For the audit file.
    InstancesChanged(Arc<InstanceChange>),
    /// Another process has registered the address of an instance. The instance must send
    /// a keepalive soon.
    AddressReused {
        /// The lease of the instance that must send a keepalive.
        key: LeaseKey,
    },
    /// Replicas or revoked identities changed, or services ended.
    ClusterChanged(Arc<ClusterChange>),
    /// A change of the history of a service.
    RouteChanged(Arc<RouteChange>),
    /// A group is being torn down. Its instances must stop.
    GroupRetiring {
        /// The service.
        service: ServiceName,
        /// The group.
        group: GroupName,
    },
}

/// Instances of one service that a command added or removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceChange {
    /// The revision of the change.
    pub revision: Revision,
    /// The time of the request.
    pub at: Timestamp,
    /// The service.
    pub service: ServiceName,
    /// What happened to the instances.
    pub kind: InstanceChangeKind,
    /// The instances. After a removal: as they were before.
    pub instances: Vec<Arc<Instance>>,
}

/// Why instances were added or removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InstanceChangeKind {
    /// The instances registered.
    Registered,
    /// A client with this identity deregistered the instances. The identity is empty without TLS.
    Deregistered(Identity),
    /// The instances sent no keepalives.
    Expired,
    /// Another process has registered the address of the instances.
    AddressReused,
    /// An operator with this identity revoked the identity that had registered the instances.
    Revoked(Identity),
}
