//! Refuses instances and groups for which a service has no room.

use crate::model::instance::Metadata;
use crate::model::limits::{GROUPS_MAX, INSTANCES_MAX, SERVICE_METADATA_BYTES_MAX};
use crate::model::name::{GroupName, InstanceId};
use crate::model::rejection::Rejection;
use crate::model::service::Service;
use crate::model::validation_error::Invalid;

/// Checks that the service has room for instances that each have this metadata. An instance that is
/// already registered only needs room for what is new.
pub(crate) fn check_instance_limits(
    service: &Service,
    ids: &[&InstanceId],
    metadata: &Metadata,
) -> Result<(), Rejection> {
    let registered = || ids.iter().filter_map(|id| service.instance(id));
    let remaining = INSTANCES_MAX.saturating_sub(service.instances.len());
    // An id that is registered already needs no room. The first comparison only avoids looking up
    // all ids in the usual case.
    if ids.len() > remaining && ids.len() - registered().count() > remaining {
        return Err(Rejection::Full {
            description: format!("the number of instances of service {}", service.name),
            limit: INSTANCES_MAX as u64,
            remedy: "split the service, or use fewer and larger instances".to_owned(),
            verb: None,
        });
    }

    let remaining = SERVICE_METADATA_BYTES_MAX.saturating_sub(service.instances.metadata_bytes());
    let added = metadata.bytes() * ids.len();
    let replaced = registered().map(|instance| instance.metadata_bytes());
    if added > remaining && added > remaining + replaced.sum::<usize>() {
        return Err(Rejection::Full {
            description: format!(
                "the metadata of all instances of service {}, in bytes",
                service.name
            ),
            limit: SERVICE_METADATA_BYTES_MAX as u64,
            remedy: "register less metadata with each instance".to_owned(),
            verb: None,
        });
    }
    Ok(())
}

/// Checks that the service has this group, or can get it. Returns the group to remove, if there is
/// no room for another one.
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
        description: format!("the number of groups of service {}", service.name()),
        limit: GROUPS_MAX as u64,
        remedy: "tear down groups that are not used any more".to_owned(),
        verb: None,
    })
}

/// Checks that the name of a new group differs from all others in more than case. Otherwise callers
/// of `GROUP.SERVICE`, which ignores case, could not tell the groups apart.
fn check_distinct(service: &Service, new: &GroupName) -> Result<(), Rejection> {
    let Some(known) = service.groups.keys().find(|name| name.eq_ignore_case(new)) else {
        return Ok(());
    };

    let rule = format!(
        "must be written as the existing group {known}, or differ from it in more than case"
    );
    Err(Invalid::new("instance.group", new, rule).into())
}
