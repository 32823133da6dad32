//! Finds an earlier route in the history, for a rollback that names no group.

use std::sync::Arc;

use super::{RestoredRoute, rollback_blocked};
use crate::model::history::RouteChange;
use crate::model::name::GroupName;
use crate::model::notice::Notice;
use crate::model::rejection::{GoneReason, Rejection, RollbackBlocked};
use crate::model::revision::Revision;
use crate::model::route::Route;
use crate::model::service::Service;

/// The route before the last change that is still in effect. The search starts at the change that
/// first created the current route, so repeated rollbacks go further and further back.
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
            .keep(|name| can_restore_rules(service, name, change.revision));
        if after.policy != current.policy || rules != current.rules {
            // An earlier rollback restored the weights, and kept a newer policy or newer rules.
            // These are undone first.
            return restore_exact(service, after, change.revision);
        }

        let Some((before, before_origin)) = change.before.as_ref().zip(change.before_origin) else {
            break;
        };
        let earlier = restore_exact(service, before, before_origin)?;
        if before.rules == after.rules || *earlier.route != *current {
            return Ok(earlier);
        }

        // The change was only about rules that cannot return, so nothing of it is left to undo.
        origin = Some(before_origin);
    }

    let cause = RollbackBlocked::FirstRoute(service.name().clone());
    Err(rollback_blocked(service, current, cause))
}

/// The route that the change with this revision has set.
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

/// Returns an earlier route if all its groups with weight still exist. A newer group with
/// the same name does not count. Rules that cannot return are left out.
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
            "group {name} gets calls again. It was taken back by {rollback}"
        ))
    });

    let restored = route.keep_rules(|name| can_restore_rules(service, name, origin));
    let omitted = route.rules.except(&restored.rules).map(|rule| {
        format!("the rule `{rule}` does not return: its group was rolled back or is gone")
    });

    Ok(RestoredRoute {
        warnings: warnings.chain(omitted).map(Notice::from).collect(),
        route: Arc::new(restored),
        origin: Some(origin),
    })
}

/// Whether the rules of a group may return from the route that the change `origin` created.
fn can_restore_rules(service: &Service, name: &GroupName, origin: Revision) -> bool {
    service.group(name).is_some_and(|group| {
        group.created <= origin && !group.retiring && group.rolled_back_by.is_none()
    })
}
