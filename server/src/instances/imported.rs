//! Tracks instances that an adapter imports from another registry without registering them here.

use std::collections::BTreeMap;

use trimtab_registry::name::ServiceName;

/// The result of the adapter's latest read from the other registry.
#[derive(Debug, Default)]
pub struct ImportStatus {
    /// A warning for each service with imported instances, saying where they are registered.
    pub(crate) warnings: BTreeMap<ServiceName, String>,
    /// The alarm to report while this replica can't use the other registry.
    pub(crate) alarm: Option<trimtab_proto::v1::Alarm>,
}

impl ImportStatus {
    pub(crate) fn warning(&self, service: &ServiceName) -> Option<String> {
        self.warnings.get(service).cloned()
    }
}
