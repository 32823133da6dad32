//! Which services call each other, by the subscriptions of the connected callers.

use std::collections::BTreeMap;

use trimtab_proto::v1::Dependency;
use trimtab_registry::name::ServiceName;

use super::ConnectedCallers;

/// Callers choose their names, so the list needs a bound.
const DEPENDENCIES_MAX: usize = 1_000;

impl ConnectedCallers {
    /// Counts the callers of `service`, and the subscriptions of the callers that are part of it.
    pub fn dependencies(&self, service: &ServiceName) -> Vec<Dependency> {
        let table = self.lock();
        let mut counts = BTreeMap::<_, u32>::new();
        for caller in table.callers.values() {
            let part_of = caller.part_of.as_ref();
            let mut count = |watched| {
                if counts.len() < DEPENDENCIES_MAX || counts.contains_key(&(part_of, watched)) {
                    *counts.entry((part_of, watched)).or_default() += 1;
                }
            };
            if part_of.is_some_and(|own| own.service == *service) {
                caller.confirmed.keys().for_each(count);
            } else if caller.confirmed.contains_key(service) {
                count(service);
            }
        }
        let counts = counts.into_iter().map(|((part_of, watched), callers)| {
            let group = part_of.and_then(|own| own.group.as_ref());
            Dependency {
                caller_service: part_of
                    .map(|own| own.service.to_string())
                    .unwrap_or_default(),
                caller_group: group.map(ToString::to_string).unwrap_or_default(),
                service: watched.to_string(),
                callers,
            }
        });
        counts.collect()
    }
}
