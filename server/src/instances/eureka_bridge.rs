//! What the bridge to an old Eureka has found, for alarms and guards.

use std::collections::BTreeMap;

use trimtab_registry::name::ServiceName;

#[derive(Debug, Default)]
pub struct BridgeStatus {
    /// The number of instances of each service that only the old Eureka has.
    pub(crate) imported: BTreeMap<ServiceName, usize>,
    /// Why the last poll has failed, or a write before it.
    pub(crate) error: Option<String>,
}

impl BridgeStatus {
    /// A sentence, if the service has imported instances.
    pub(crate) fn unmoved(&self, service: &ServiceName) -> Option<String> {
        let count = self.imported.get(service)?;
        Some(format!(
            "{service} still has instances in the old Eureka ({count}). They get calls as part of the group with most weight"
        ))
    }
}
