//! The registry size quota.
//!
//! An alarm fires as the registry approaches the quota, and new services and groups are rejected
//! once it's reached. Nothing else is affected: instances can still register in existing groups,
//! and operators can still shift traffic, roll back, drain, tear down and forget.

use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::state::Registry;

/// Snapshot size at which new services and groups are rejected.
pub(crate) const QUOTA_BYTES: u64 = 1 << 30;

/// Returns an error message if `group` is new and the latest snapshot has reached the quota.
pub(super) fn error_for(
    snapshot_bytes: u64,
    registry: impl FnOnce() -> Registry,
    service: &ServiceName,
    group: &GroupName,
) -> Option<String> {
    if snapshot_bytes < QUOTA_BYTES {
        return None;
    }

    let registry = registry();
    let service = registry.service(service);
    if service.is_some_and(|service| service.group(group).is_some()) {
        return None;
    }

    Some(format!(
        "the registry has reached its quota of {} MiB and is rejecting new services and groups. \
         Tear down unused groups or run `trimtab forget --unused-for 30d`, then allow 5 minutes \
         for the next snapshot",
        QUOTA_BYTES >> 20,
    ))
}

#[cfg(test)]
mod tests {
    use trimtab_registry::command::Command;
    use trimtab_registry::revision::Position;

    use super::*;
    use crate::raft::testing::register;

    #[test]
    fn full_registry_only_rejects_new_groups() {
        let mut registry = Registry::new();
        let at = Position { index: 2, term: 1 };
        let registered = registry.apply(at, &register("catalog", "i1"));
        assert!(registered.outcome.is_ok());

        let error_for = |bytes, service| {
            let Command::Register(request) = register(service, "i2") else {
                panic!("expected a Register command");
            };
            let group = &request.instance.group;
            error_for(bytes, || registry.clone(), &request.service, group)
        };
        assert_eq!(error_for(QUOTA_BYTES - 1, "cart"), None);
        assert_eq!(error_for(QUOTA_BYTES, "catalog"), None);

        let error = error_for(QUOTA_BYTES, "cart").expect("should be rejected");
        assert!(error.contains("trimtab forget"), "{error}");
    }
}
