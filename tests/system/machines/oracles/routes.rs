//! Checks that every acknowledged change appears in the registry's history with the same route.

use std::collections::BTreeMap;

use trimtab_tests::history::RouteResponse;

use crate::actors::{SERVICE, route_text};
use crate::oracles::{History, Violations, weights};
use crate::record::Event;

/// The route at each revision.
pub(super) struct Routes {
    by_revision: BTreeMap<u64, String>,
    /// The oldest revision that the registry still retains. Earlier changes may be missing.
    complete_from: u64,
}

impl Routes {
    pub(super) fn from_history(history: &History) -> Self {
        let changes = history.routes.as_array().into_iter().flatten();
        let mut by_revision: BTreeMap<u64, String> = changes
            .filter_map(|change| Some((change["revision"].as_u64()?, weights(&change["after"])?)))
            .collect();
        let complete_from = by_revision.keys().next().copied().unwrap_or(u64::MAX);
        for event in &history.reader {
            if let Event::ObservedView(observed_view) = event {
                let route = by_revision.entry(observed_view.revision);
                route.or_insert_with(|| route_text(&observed_view.weights));
            }
        }
        Self {
            by_revision,
            complete_from,
        }
    }

    /// Returns the route at `revision`, if known.
    pub(super) fn at(&self, revision: u64) -> Option<&String> {
        if revision < self.complete_from {
            return self.by_revision.get(&revision);
        }
        let (_, route) = self.by_revision.range(..=revision).next_back()?;
        Some(route)
    }
}

pub(super) fn check(history: &History, violations: &mut Violations) {
    let routes = Routes::from_history(history);
    for event in history.scripts.values().flatten() {
        let Event::Requested(operation) = event else {
            continue;
        };
        let Some(RouteResponse::Changed(revision, observed)) = &operation.response else {
            continue;
        };
        let kept = routes.by_revision.get(revision);
        let was_acknowledged = observed.get(SERVICE).map(|observed| &observed.route);
        if *revision >= routes.complete_from && kept != was_acknowledged {
            violations.add(
                "acknowledged changes are kept",
                format!("{operation:?} is in the history as {kept:?}"),
            );
        }
    }
}
