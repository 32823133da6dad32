//! The registry size quota.
//!
//! An alarm fires as the registry approaches the quota, and new services and groups are rejected
//! once it's reached. Nothing else is affected: instances can still register in existing groups,
//! and operators can still shift traffic, roll back, drain, tear down and forget.

use parking_lot::Mutex;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;

/// The log index and size of the latest snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SnapshotSize {
    pub(crate) index: u64,
    pub(crate) bytes: u64,
}

/// Snapshot size at which new services and groups are rejected.
pub(crate) const QUOTA_BYTES: u64 = 1 << 30;

/// Maximum number of services listed in an error message.
const LISTED_SERVICES_MAX: usize = 3;

/// Estimates the registry's size between snapshots, so that deleting a service frees quota
/// immediately.
#[derive(Debug, Default)]
pub struct Quota {
    baseline: Mutex<Option<Baseline>>,
}

/// An estimate of how many records a snapshot contains, used to compute the average record size.
#[derive(Clone, Copy, Debug)]
struct Baseline {
    snapshot_index: u64,
    /// The number of records in the registry when the snapshot was first seen.
    records: u64,
}

impl Quota {
    /// Returns an error message if `group` is new and the registry has reached its quota.
    pub(crate) fn error_for(
        &self,
        snapshot: SnapshotSize,
        registry: impl FnOnce() -> Registry,
        service: &ServiceName,
        group: &GroupName,
    ) -> Option<String> {
        if snapshot.bytes < QUOTA_BYTES {
            return None;
        }

        let registry = registry();
        let service = registry.service(service);
        let group_exists = service.is_some_and(|service| service.group(group).is_some());
        if group_exists || self.estimate_bytes(snapshot, &registry) < QUOTA_BYTES {
            return None;
        }

        Some(format!(
            "the registry has reached its quota of {} MiB and is rejecting new services and \
             groups: {}",
            QUOTA_BYTES >> 20,
            cleanup_hint(&registry)
        ))
    }

    /// Returns the latest snapshot's size, scaled to the current record count.
    fn estimate_bytes(&self, snapshot: SnapshotSize, registry: &Registry) -> u64 {
        let records = registry
            .services()
            .map(|service| 1 + service.instances().len() + service.history().len())
            .sum::<usize>() as u64;

        let mut baseline = self.baseline.lock();
        let baseline_records = match *baseline {
            Some(previous) if previous.snapshot_index == snapshot.index => previous.records,
            _ => records,
        };
        *baseline = Some(Baseline {
            snapshot_index: snapshot.index,
            records: baseline_records,
        });

        snapshot.bytes / baseline_records.max(1) * records
    }
}

/// Suggests services to clean up: those with no instances if there are any, or else the largest.
fn cleanup_hint(registry: &Registry) -> String {
    let name = |service: &Service| service.name().to_string();
    let unused: Vec<String> = registry
        .services()
        .filter(|service| service.instances().len() == 0)
        .take(LISTED_SERVICES_MAX)
        .map(name)
        .collect();
    if !unused.is_empty() {
        let unused = unused.join(" ");
        return format!(
            "remove services that have no instances, for example with `trimtab forget {unused}`"
        );
    }

    let mut services: Vec<&Service> = registry.services().collect();
    services.sort_by_key(|service| std::cmp::Reverse(service.instances().len()));
    let largest: Vec<String> = services
        .into_iter()
        .take(LISTED_SERVICES_MAX)
        .map(name)
        .collect();
    format!(
        "tear down unused groups; the largest services are {}",
        largest.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use trimtab_registry::command::Command;
    use trimtab_registry::revision::Position;

    use super::*;
    use crate::raft::testing::register;

    #[test]
    fn full_registry_rejects_new_services_until_others_are_deleted() {
        let registry_with = |services: &[&str]| {
            let mut registry = Registry::new();
            for (service, index) in services.iter().zip(2..) {
                let at = Position { index, term: 1 };
                let registered = registry.apply(at, &register(service, "i1"));
                assert!(registered.outcome.is_ok());
            }
            registry
        };
        let quota = Quota::default();
        let error_for = |bytes, registry: &Registry, service| {
            let snapshot = SnapshotSize { index: 9, bytes };
            let Command::Register(request) = register(service, "i1") else {
                panic!("expected a Register command");
            };
            let group = &request.instance.group;
            quota.error_for(snapshot, || registry.clone(), &request.service, group)
        };
        let full = registry_with(&["catalog", "mail"]);
        assert_eq!(error_for(QUOTA_BYTES - 1, &full, "cart"), None);
        assert_eq!(error_for(QUOTA_BYTES + 9, &full, "catalog"), None);
        let error = error_for(QUOTA_BYTES + 9, &full, "cart").expect("should be rejected");
        assert!(
            error.ends_with("the largest services are catalog, mail"),
            "{error}"
        );
        let smaller = registry_with(&["catalog"]);
        assert_eq!(error_for(QUOTA_BYTES + 9, &smaller, "cart"), None);
    }
}
