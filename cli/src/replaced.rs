//! Checks whether another change has replaced a change.

use std::time::Duration;

use trimtab_proto::v1::RouteChange;

use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::format::author;
use crate::output::rules;

/// The time limit of the check. It also applies if the time of the command is over.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks that the route of each service is still the route that the change of `revision` made.
///
/// # Errors
/// Another change has replaced the route. The message names that change.
pub(crate) async fn check_routes(
    context: &Context,
    services: &[String],
    revision: u64,
) -> Result<(), CliError> {
    let admin = context.admin.clone().with_timeout(CHECK_TIMEOUT);
    for service in services {
        // The service may be deleted, or no replica may answer. Neither shows that the change was
        // replaced, so the service is skipped.
        let Ok(history) = admin.history(service, None).await else {
            continue;
        };
        if let Some(newer) = replacement(&history.changes, revision) {
            let message = format!(
                "the change of {service} was made, and is replaced by revision {}: {}{}",
                newer.revision,
                newer.kind(),
                author(context.uses_tls, &newer.identity, &newer.actor, "")
            );
            let hint = format!("`trimtab history {service}` shows both");
            return Err(CliError::new(ErrorReason::Replaced, message).hint(hint));
        }
    }
    Ok(())
}

/// Returns the change that replaced the settings of the change of `revision`: its weights, or else
/// the rules that it added or removed, or else its policy. Returns `None` while these settings are
/// in effect. The history begins with the newest change.
fn replacement(history: &[RouteChange], revision: u64) -> Option<&RouteChange> {
    let position = history
        .iter()
        .position(|change| change.revision <= revision)?;
    let (newer, older) = history.split_at(position);
    let original = older.first()?;

    // Only the newest route decides whether the settings are in effect, because a later change may
    // have restored them. If they are not, the oldest change that replaced them is named.
    if !replaces(newer.first()?, original) {
        return None;
    }
    newer.iter().rev().find(|later| replaces(later, original))
}

/// Whether the route after `later` lacks the settings that `original` has changed.
fn replaces(later: &RouteChange, original: &RouteChange) -> bool {
    let intended = original.after();
    let now = later.after();
    let Some(before) = &original.before else {
        return now.weights != intended.weights;
    };

    if before.weights != intended.weights {
        now.weights != intended.weights
    } else if before.rules != intended.rules {
        rules::except(intended, before).any(|added| !now.rules.contains(added))
            || rules::except(before, intended).any(|removed| now.rules.contains(removed))
    } else {
        now.policy != intended.policy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use trimtab_proto::v1::{GroupWeight, Route, RoutePolicy};

    /// Creates a history. Each entry has a revision, the group that gets all calls, and the size of
    /// subsets.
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
    fn change_is_replaced_when_what_it_set_is_different_now() {
        let found = |routes: &[(u64, &str, u32)], revision| {
            replacement(&history(routes), revision).map(|newer| newer.revision)
        };
        let switched = [(3, "v41", 9), (5, "v42", 9)];
        assert_eq!(found(&switched, 5), None);
        // The request changed nothing, because the newest route already had these settings.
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
