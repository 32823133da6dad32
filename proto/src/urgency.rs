//! The order in which services are shown to operators.

use std::collections::{HashMap, HashSet};

use crate::v1::DescribeResponse;

/// The most services in a chain of causes. The limit ends a cycle.
const CAUSE_CHAIN_MAX: usize = 8;

impl DescribeResponse {
    /// The other service whose failures likely cause an alarm of this one.
    pub fn likely_cause(&self) -> Option<&str> {
        let mut causes = self.alarms.iter().map(|alarm| alarm.likely_cause.as_str());
        causes.find(|cause| !cause.is_empty())
    }
}

/// Sorts the most urgent services first, and then by name.
///
/// A service whose failures have a likely cause directly follows that cause. Among services of the
/// same health, those that cause failures of others come first.
pub fn sort_by_urgency(services: &mut [DescribeResponse]) {
    let health: HashMap<String, _> = services
        .iter()
        .map(|service| (service.service.clone(), service.health()))
        .collect();
    let causes: HashMap<String, String> = services
        .iter()
        .filter_map(|service| Some((service.service.clone(), service.likely_cause()?.to_owned())))
        .collect();
    let with_symptoms: HashSet<&String> = causes.values().collect();

    services.sort_by_cached_key(|service| {
        // A cause can have a cause itself. The last service in that chain is the root cause, and
        // `depth` is the distance to it.
        let chain = std::iter::successors(Some(&service.service), |name| causes.get(*name));
        let (depth, root) = chain
            .take(CAUSE_CHAIN_MAX)
            .enumerate()
            .last()
            .unwrap_or((0, &service.service));

        // A service is listed under its root cause only if that is at least as urgent.
        let (urgency, root) = match health.get(root) {
            Some(&root_health) if depth == 0 || root_health <= service.health() => {
                (root_health, root)
            }
            _ => (service.health(), &service.service),
        };

        (
            urgency,
            !with_symptoms.contains(root),
            root.clone(),
            depth,
            service.service.clone(),
        )
    });
}
