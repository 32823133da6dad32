//! Attributes that many instances have in common. They are stored once.

use std::sync::Arc;

use crate::instance::{Capacity, InstanceSpec, Metadata, Ttl};
use crate::name::{GroupName, InstanceId, TlsIdentity, Zone};
use crate::service::Service;
use crate::text::Identity;

/// The number of instances on each side of a new one that are compared with it.
const NEAR: usize = 8;

/// Attributes that are usually the same for all instances of a release in one
/// zone.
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
}

impl SharedAttributes {
    pub(crate) fn new(asked: &InstanceSpec, ttl: Ttl) -> Self {
        Self {
            ttl,
            capacity: asked.capacity,
            group: asked.group.clone(),
            zone: asked.zone.clone(),
            metadata: asked.metadata.clone(),
            tls_identity: asked.tls_identity.clone(),
            may_take_address: asked.may_take_address,
            registered_by: asked.registered_by.clone(),
        }
    }
}

impl Service {
    /// Returns the attributes of a new instance. If an instance near it in the list has equal
    /// attributes, both share the memory.
    pub(crate) fn share(
        &self,
        id: &InstanceId,
        attributes: SharedAttributes,
    ) -> Arc<SharedAttributes> {
        let place = self
            .instances
            .partition_point(|instance| instance.id() < id);
        let near = self
            .instances
            .iter()
            .skip(place.saturating_sub(NEAR))
            .take(2 * NEAR);
        let mut near = near.map(|instance| &instance.attributes);
        match near.find(|shared| ***shared == attributes) {
            Some(same) => Arc::clone(same),
            None => Arc::new(attributes),
        }
    }
}
