//! Events that notify the rest of the server about applied commands.

use std::sync::Arc;

use crate::model::cluster_changes::ClusterChange;
use crate::model::history::RouteChange;
use crate::model::instance::{Instance, LeaseKey, Ttl};
use crate::model::name::{GroupName, ServiceName, Zone};
use crate::model::revision::Revision;
use crate::model::text::Identity;
use crate::model::timestamp::Timestamp;

/// An effect of an applied command. Events are listed in the order they took effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The service has a new view. Emitted at most once per service for each command.
    ServiceChanged(ServiceName),
    /// The service was removed at this revision and no longer has a view.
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
    /// An instance started or stopped *leaving*, meaning that it's draining or its group is being
    /// torn down.
    LeaseLeaving {
        /// The affected lease.
        key: LeaseKey,
        /// Whether the instance is leaving.
        leaving: bool,
    },
    /// A lease became SUSPECT.
    LeaseSuspected {
        /// The affected lease.
        key: LeaseKey,
        /// The revision at which the lease became SUSPECT. The leader includes it when proposing
        /// to expire the lease, so that the expiry is ignored if the lease was revived in between.
        since: Revision,
    },
    /// A SUSPECT lease was renewed.
    LeaseRevived {
        /// The affected lease.
        key: LeaseKey,
    },
    /// A lease ended: its instance deregistered, expired or registered again.
    LeaseEnded {
        /// The affected lease.
        key: LeaseKey,
    },
    /// Instances were added or removed. Used for the audit log.
    InstancesChanged(Arc<InstanceChange>),
    /// Another process registered an instance's address. The instance must send a keepalive soon to
    /// show that it's still alive.
    AddressReused {
        /// The lease of the instance that must send a keepalive.
        key: LeaseKey,
    },
    /// An entry was added to the cluster history.
    ClusterChanged(Arc<ClusterChange>),
    /// An entry was added to a service's history.
    RouteChanged(Arc<RouteChange>),
    /// A group is being torn down. Its instances must stop.
    GroupRetiring {
        /// The service name.
        service: ServiceName,
        /// The group name.
        group: GroupName,
    },
}

/// The instances that a command added to or removed from one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceChange {
    /// The revision of the change.
    pub revision: Revision,
    /// When the request was received.
    pub at: Timestamp,
    /// The service name.
    pub service: ServiceName,
    /// What happened to the instances.
    pub kind: InstanceChangeKind,
    /// The affected instances. For a removal, this is their last state.
    pub instances: Vec<Arc<Instance>>,
}

/// Why instances were added or removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InstanceChangeKind {
    /// The instances registered.
    Registered,
    /// A client with this identity deregistered the instances. The identity is empty without TLS.
    Deregistered(Identity),
    /// The instances' leases expired.
    Expired,
    /// Another process took over the instances' addresses.
    AddressReused,
    /// The identity that registered the instances was revoked by this operator.
    Revoked(Identity),
}
