//! Enforces per-service limits on instances, metadata and groups.

use crate::model::instance::Metadata;
use crate::model::limits::{GROUPS_MAX, INSTANCES_MAX, SERVICE_METADATA_BYTES_MAX};
use crate::model::name::{GroupName, InstanceId};
use crate::model::rejection::Rejection;
use crate::model::service::Service;
use crate::model::validation_error::Invalid;

/// Checks that registering `id` with `metadata` stays within the service's limits.
///
/// For an instance that is already registered, only the increase counts.
pub(crate) fn check_instance_limits(
    service: &Service,
    id: &InstanceId,
    metadata: &Metadata,
) -> Result<(), Rejection> {
    let registered = service.instance(id);
    if registered.is_none() && service.instances.len() >= INSTANCES_MAX {
        return Err(Rejection::Full {
            description: format!("the number of instances in {}", service.name),
            limit: INSTANCES_MAX as u64,
            remedy: "split the service or use fewer, larger instances".to_owned(),
            verb: None,
        });
    }

    let remaining = SERVICE_METADATA_BYTES_MAX.saturating_sub(service.instances.metadata_bytes());
    let replaced = registered.map_or(0, |instance| instance.metadata_bytes());
    if metadata.bytes() > remaining + replaced {
        return Err(Rejection::Full {
            description: format!("the number of metadata bytes in {}", service.name),
            limit: SERVICE_METADATA_BYTES_MAX as u64,
            remedy: "reduce each instance's metadata".to_owned(),
            verb: None,
        });
    }
    Ok(())
}

/// Checks that `group` exists or can be created, returning a group to evict if necessary.
pub(crate) fn check_group_limit(
    service: &Service,
    group: &GroupName,
) -> Result<Option<GroupName>, Rejection> {
    if service.group(group).is_some() {
        return Ok(None);
    }

    check_distinct(service, group)?;
    if service.groups.len() < GROUPS_MAX {
        return Ok(None);
    }

    if let Some(oldest) = service.evictable_group() {
        return Ok(Some(oldest.clone()));
    }
    Err(Rejection::Full {
        description: format!("the number of groups in {}", service.name()),
        limit: GROUPS_MAX as u64,
        remedy: "tear down unused groups".to_owned(),
        verb: None,
    })
}

/// Rejects a group name that differs from an existing one only by case.
///
/// `GROUP.SERVICE` lookups are case-insensitive, so the two would be ambiguous.
fn check_distinct(service: &Service, new: &GroupName) -> Result<(), Rejection> {
    let Some(existing_name) = service.groups.keys().find(|name| name.eq_ignore_case(new)) else {
        return Ok(());
    };

    let rule = format!("must not differ only by case from existing group {existing_name}");
    Err(Invalid::new("instance.group", new, rule).into())
}
