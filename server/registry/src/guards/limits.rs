//! Enforces per-service limits on instances, metadata and groups.

use crate::model::instance::Metadata;
use crate::model::limits::{GROUPS_MAX, INSTANCES_MAX, SERVICE_METADATA_BYTES_MAX};
use crate::model::name::{GroupName, InstanceId};
use crate::model::rejection::Rejection;
use crate::model::service::Service;
use crate::model::validation_error::Invalid;

/// Checks that registering `ids`, each with `metadata`, stays within the service's limits.
///
/// For instances that are already registered, only the increase counts.
pub(crate) fn check_instance_limits(
    service: &Service,
    ids: &[&InstanceId],
    metadata: &Metadata,
) -> Result<(), Rejection> {
    let registered = || ids.iter().filter_map(|id| service.instance(id));
    let remaining = INSTANCES_MAX.saturating_sub(service.instances.len());
    // The first comparison is a fast path that usually avoids looking up which IDs already exist.
    if ids.len() > remaining && ids.len() - registered().count() > remaining {
        return Err(Rejection::Full {
            description: format!("the number of instances in {}", service.name),
            limit: INSTANCES_MAX as u64,
            remedy: "split the service or use fewer, larger instances".to_owned(),
            verb: None,
        });
    }

    let remaining = SERVICE_METADATA_BYTES_MAX.saturating_sub(service.instances.metadata_bytes());
    let added = metadata.bytes() * ids.len();
    let replaced = registered().map(|instance| instance.metadata_bytes());
    if added > remaining && added > remaining + replaced.sum::<usize>() {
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
