//! Detects when a command's change has been overwritten by a later one.

use std::time::Duration;

use trimtab_proto::v1::RouteChange;

use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::format::author;
use crate::output::rules;

/// Timeout for checking whether a change was overwritten. The check runs even after the command's
/// own timeout has expired.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks that the change made at `revision` is still in effect for each service.
///
/// # Errors
/// Returns [`ErrorReason::Replaced`], identifying the change that overwrote it.
pub(crate) async fn check_routes(
    context: &Context,
    services: &[String],
    revision: u64,
) -> Result<(), CliError> {
    let admin = context.admin.clone().with_timeout(CHECK_TIMEOUT);
    for service in services {
        // The history is unavailable if the service was deleted or the registry is unreachable.
        // Assume that the change wasn't overwritten.
        let Ok(history) = admin.history(service, None).await else {
            continue;
        };
        if let Some(newer) = find_replacement(&history.changes, revision) {
            let message = format!(
                "the change to {service} was applied, then replaced by revision {}: {}{}",
                newer.revision,
                newer.kind(),
                author(context.uses_tls, &newer.identity, &newer.actor, "")
            );
            let hint = format!("to see both changes, run `trimtab history {service}`");
            return Err(CliError::new(ErrorReason::Replaced, message).hint(hint));
        }
    }
    Ok(())
}

/// Checks whether the change at `revision` was overwritten and, if so, returns the later change
/// responsible.
///
/// `history` must be ordered newest first.
fn find_replacement(history: &[RouteChange], revision: u64) -> Option<&RouteChange> {
    let position = history
        .iter()
        .position(|change| change.revision <= revision)?;
    let (newer, older) = history.split_at(position);
    let original = older.first()?;

    // The original change may have been overwritten and then restored, so check the newest route
    // first. If the change is no longer in effect there, report the earliest change that overwrote
    // it.
    if !replaces(newer.first()?, original) {
        return None;
    }
    newer.iter().rev().find(|later| replaces(later, original))
}

/// Returns whether the settings that `original` applied are no longer in effect after `later`.
///
/// Compares only one part of the route, using the first case that applies:
///
/// - If `original` created the route or changed the weights, compares the weights.
/// - If it changed the rules, looks for an added rule that is gone or a removed one that is back.
/// - Otherwise, compares the policy.
fn replaces(later: &RouteChange, original: &RouteChange) -> bool {
    let intended = original.after();
    let current = later.after();
    let Some(before) = &original.before else {
        return current.weights != intended.weights;
    };

    if before.weights != intended.weights {
        current.weights != intended.weights
    } else if before.rules != intended.rules {
        rules::difference(intended, before).any(|added| !current.rules.contains(added))
            || rules::difference(before, intended).any(|removed| current.rules.contains(removed))
    } else {
        current.policy != intended.policy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use trimtab_proto::v1::{GroupWeight, Route, RoutePolicy};

    /// Builds a history from `(revision, group with all traffic, subset size)` entries.
    fn history(routes: &[(u64, &str, u32)]) -> Vec<RouteChange> {
        let route = |(_, group, subset): &(u64, &str, u32)| Route {
            weights: vec![GroupWeight::new(*group, 10_000)],
            policy: Some(RoutePolicy {
                subset_size: *subset,
                ..RoutePolicy::default()
            }),
            ..Route::default()
        };
        let changes = routes
            .iter()
            .enumerate()
            .map(|(position, entry)| RouteChange {
                service: "catalog".into(),
                revision: entry.0,
                before: position.checked_sub(1).map(|before| route(&routes[before])),
                after: Some(route(entry)),
                ..RouteChange::default()
            });
        let mut changes: Vec<_> = changes.collect();
        changes.reverse();
        changes
    }

    #[test]
    fn change_is_replaced_only_if_its_settings_were_overwritten() {
        let found = |routes: &[(u64, &str, u32)], revision| {
            find_replacement(&history(routes), revision).map(|newer| newer.revision)
        };
        let switched = [(3, "v41", 9), (5, "v42", 9)];
        assert_eq!(found(&switched, 5), None);
        // Revision 7 stands for a no-op request, made when the route already had these settings.
        assert_eq!(found(&switched, 7), None);
        let other_policy = [(3, "v41", 9), (5, "v42", 9), (6, "v42", 8)];
        assert_eq!(found(&other_policy, 5), None);
        let back = [(3, "v41", 9), (5, "v42", 9), (6, "v41", 9), (8, "v40", 9)];
        assert_eq!(found(&back, 5), Some(6));
        let again = [(3, "v41", 9), (5, "v42", 9), (6, "v41", 9), (8, "v42", 9)];
        assert_eq!(found(&again, 5), None);
        let policy = [(3, "v41", 9), (5, "v41", 8), (6, "v42", 8), (7, "v42", 7)];
        assert_eq!(found(&policy, 5), Some(7));
        // The history no longer contains the change.
        assert_eq!(found(&switched, 2), None);
    }
}
