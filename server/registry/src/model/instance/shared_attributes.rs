//! Deduplicates common instance attributes to save memory.

use std::sync::Arc;

use crate::model::instance::{Capacity, Instance, InstanceSpec, Metadata, Ttl};
use crate::model::name::{GroupName, TlsIdentity, Zone};
use crate::model::source::Origin;
use crate::model::text::Identity;

/// Attributes that are usually identical across a release's instances in one zone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SharedAttributes {
    pub(crate) ttl: Ttl,
    pub(crate) capacity: Capacity,
    pub(crate) group: GroupName,
    pub(crate) zone: Zone,
    pub(crate) metadata: Metadata,
    pub(crate) tls_identity: Option<TlsIdentity>,
    pub(crate) may_take_address: bool,
    pub(crate) registered_by: Identity,
    /// The origin of a synced instance, or `None` for a self-registered one.
    pub(crate) origin: Option<Arc<Origin>>,
}

/// An instance's attributes, split into shared and per-instance parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Attributes {
    pub(crate) shared: Arc<SharedAttributes>,
    /// Metadata that isn't in `shared`, such as the Pod name.
    pub(crate) own_metadata: Metadata,
}

// === impl SharedAttributes ===

impl SharedAttributes {
    pub(crate) fn new(spec: &InstanceSpec, ttl: Ttl) -> Self {
        Self {
            ttl,
            capacity: spec.capacity,
            group: spec.group.clone(),
            zone: spec.zone.clone(),
            metadata: spec.metadata.clone(),
            tls_identity: spec.tls_identity.clone(),
            may_take_address: spec.may_take_address,
            registered_by: spec.registered_by.clone(),
            origin: None,
        }
    }

    fn eq_ignoring_metadata(&self, other: &Self) -> bool {
        let Self {
            ttl,
            capacity,
            group,
            zone,
            metadata: _,
            tls_identity,
            may_take_address,
            registered_by,
            origin,
        } = other;

        self.zone == *zone
            && self.group == *group
            && self.ttl == *ttl
            && self.capacity == *capacity
            && self.tls_identity == *tls_identity
            && self.may_take_address == *may_take_address
            && self.registered_by == *registered_by
            && self.origin == *origin
    }
}

// === impl Attributes ===

impl Attributes {
    /// Builds a new instance's attributes, reusing the `SharedAttributes` of one of `neighbors` if
    /// possible.
    pub(crate) fn sharing(mut attributes: SharedAttributes, neighbors: &[Arc<Instance>]) -> Self {
        for neighbor in neighbors {
            let shared = &neighbor.attributes.shared;
            if shared.eq_ignoring_metadata(&attributes)
                && let Some(own_metadata) = attributes.metadata.without(&shared.metadata)
            {
                return Self {
                    shared: Arc::clone(shared),
                    own_metadata,
                };
            }
        }

        // No neighbor matched, so allocate new `SharedAttributes`. Only include the metadata pairs
        // that another instance in the group also has. Those pairs are usually common to the whole
        // group, so later instances can reuse the allocation.
        let mut own_metadata = Metadata::default();
        if let Some(neighbor) = neighbors
            .iter()
            .find(|other| *other.group() == attributes.group)
        {
            let common = attributes.metadata.intersection(&neighbor.metadata());
            own_metadata = attributes.metadata.without(&common).unwrap_or_default();
            attributes.metadata = common;
        }

        Self {
            shared: Arc::new(attributes),
            own_metadata,
        }
    }

    pub(crate) fn metadata(&self) -> Metadata {
        self.shared.metadata.union(&self.own_metadata)
    }

    /// Returns whether the combined shared and per-instance parts equal `attributes`.
    pub(crate) fn matches(&self, attributes: &SharedAttributes) -> bool {
        self.shared.eq_ignoring_metadata(attributes) && self.metadata() == attributes.metadata
    }
}
