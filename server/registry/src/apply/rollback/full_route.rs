//! Restores an entire route from the history, including its policy and rules.

use std::sync::Arc;

use super::{RestoredRoute, rollback_blocked};
use crate::model::history::RouteChange;
use crate::model::name::GroupName;
use crate::model::notice::Notice;
use crate::model::rejection::{GoneReason, Rejection, RollbackBlocked};
use crate::model::revision::Revision;
use crate::model::route::Route;
use crate::model::service::Service;

/// Finds the latest change that hasn't been undone, and returns the route that preceded it.
///
/// The search starts at the history entry that originally created the current route. Repeated
/// rollbacks therefore walk back through the history instead of undoing each other.
pub(super) fn before_last_change(
    service: &Service,
    current: &Route,
) -> Result<RestoredRoute, Rejection> {
    let mut origin = service.origin();
    for change in service.history() {
        if Some(change.revision) != origin {
            continue;
        }

        let after = &change.after;
        let rules = after
            .rules
            .filter_groups(|name| can_restore_rules(service, name, change.revision));
        if after.policy != current.policy || rules != current.rules {
            // The current route has this change's weights, but an earlier rollback left a newer
            // policy or newer rules in place. Restore this change in full before going further
            // back.
            return restore_exact(service, after, change.revision);
        }

        let Some((before, before_origin)) = change.before.as_ref().zip(change.before_origin) else {
            break;
        };
        let restored_route = restore_exact(service, before, before_origin)?;
        if before.rules == after.rules || *restored_route.route != *current {
            return Ok(restored_route);
        }

        // This change only affected rules that can't be restored, so keep looking further back.
        origin = Some(before_origin);
    }

    let cause = RollbackBlocked::FirstRoute(service.name().clone());
    Err(rollback_blocked(service, current, cause))
}

/// Returns the route that was set at `revision`.
pub(super) fn at_revision(
    service: &Service,
    revision: Revision,
) -> Result<RestoredRoute, Rejection> {
    let revision_of = |change: Option<&Arc<RouteChange>>| change.map(|change| change.revision);
    let change = service
        .history()
        .find(|change| change.revision == revision)
        .ok_or_else(|| Rejection::NotInHistory {
            service: service.name().clone(),
            revision,
            oldest: revision_of(service.history.front()),
            newest: revision_of(service.history.back()),
        })?;
    restore_exact(service, &change.after, change.origin())
}

/// Restores an earlier route, omitting rules whose groups are no longer available.
///
/// Fails if a weighted group has been torn down, even if a newer group has reused its name.
fn restore_exact(
    service: &Service,
    route: &Route,
    origin: Revision,
) -> Result<RestoredRoute, Rejection> {
    for (name, _) in route.weights.iter() {
        let reason = match service.group(name) {
            None => GoneReason::Forgotten,
            Some(group) if group.created > origin => GoneReason::Replaced(group.created),
            Some(group) if group.retiring => GoneReason::Retiring,
            Some(_) => continue,
        };
        return Err(Rejection::GroupGone {
            service: service.name().clone(),
            revision: origin,
            group: name.clone(),
            reason,
        });
    }

    let warnings = route.weights.iter().filter_map(|(name, _)| {
        let rollback = service.group(name)?.rolled_back_by.as_ref()?;
        Some(format!(
            "group {name} will receive traffic again, although it was reverted by {rollback}"
        ))
    });

    let restored = route.filter_rules(|name| can_restore_rules(service, name, origin));
    let omitted = route.rules.except(&restored.rules).map(|rule| {
        format!("rule `{rule}` was not restored because its group was rolled back or removed")
    });

    Ok(RestoredRoute {
        warnings: warnings.chain(omitted).map(Notice::from).collect(),
        route: Arc::new(restored),
        origin: Some(origin),
    })
}

/// Returns whether a group's rules can be restored from the route created at `origin`.
fn can_restore_rules(service: &Service, name: &GroupName, origin: Revision) -> bool {
    service.group(name).is_some_and(|group| {
        group.created <= origin && !group.retiring && group.rolled_back_by.is_none()
    })
}
