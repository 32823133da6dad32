//! The instances that an adapter lists for its callers, although they are not registered here.

use std::collections::BTreeMap;

use trimtab_registry::name::ServiceName;

/// What the adapter has last read from the other registry.
#[derive(Debug, Default)]
pub struct ImportStatus {
    /// For each service with such instances, a sentence that says where they are.
    pub(crate) warnings: BTreeMap<ServiceName, String>,
    /// The alarm of this replica, while it cannot use the other registry.
    pub(crate) alarm: Option<trimtab_proto::v1::Alarm>,
}

impl ImportStatus {
    pub(crate) fn warning(&self, service: &ServiceName) -> Option<String> {
        self.warnings.get(service).cloned()
    }
}
