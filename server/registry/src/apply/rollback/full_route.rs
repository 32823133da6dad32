//! Restores an entire route from the history, including its policy and rules.

use std::sync::Arc;

use super::rollback_to;
use crate::apply::shift::RoutePlan;
use crate::model::group::GroupState;
use crate::model::history::RouteChange;
use crate::model::name::GroupName;
use crate::model::notice::Notice;
use crate::model::rejection::{GoneReason, Rejection};
use crate::model::revision::Revision;
use crate::model::route::Route;
use crate::model::service::Service;

/// Returns the route that was set at `revision`.
pub(super) fn at_revision(service: &Service, revision: Revision) -> Result<RoutePlan, Rejection> {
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
    restore_exact(service, &change.after, revision)
}

/// Restores an earlier route, omitting rules whose groups are no longer available.
///
/// Fails if a weighted group has been torn down, even if a newer group has reused its name.
fn restore_exact(
    service: &Service,
    route: &Route,
    origin: Revision,
) -> Result<RoutePlan, Rejection> {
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

    Ok(RoutePlan {
        warnings: warnings.chain(omitted).map(Notice::from).collect(),
        ..rollback_to(restored, Some(origin))
    })
}

/// Returns whether a group's rules can be restored from the route created at `origin`.
fn can_restore_rules(service: &Service, name: &GroupName, origin: Revision) -> bool {
    service.group(name).is_some_and(|group| {
        group.created <= origin
            && !group.retiring
            && service.state_for_callers(group) != GroupState::RolledBack
    })
}
