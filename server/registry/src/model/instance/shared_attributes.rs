//! Attributes that many instances have in common. They are stored once.

use std::sync::Arc;

use crate::model::instance::{Capacity, InstanceSpec, Metadata, Ttl};
use crate::model::name::{GroupName, TlsIdentity, Zone};
use crate::model::source::Origin;
use crate::model::text::Identity;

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
    /// Set for a synced instance.
    pub(crate) origin: Option<Arc<Origin>>,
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
            origin: None,
        }
    }
}
