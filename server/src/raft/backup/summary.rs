//! Counts the services, groups and instances in a snapshot.

use trimtab_registry::state::Registry;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    pub services: u64,
    pub groups: u64,
    pub instances: u64,
}

pub fn summarize(registry: &Registry) -> Summary {
    let mut summary = Summary {
        services: registry.services().len() as u64,
        groups: 0,
        instances: 0,
    };
    for service in registry.services() {
        summary.groups += service.groups().len() as u64;
        summary.instances += service.instances().len() as u64;
    }
    summary
}
