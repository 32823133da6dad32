//! The order in which services are shown to operators.

use std::collections::{HashMap, HashSet};

use crate::v1::DescribeResponse;

/// Maximum length of a chain of likely causes, to guard against cycles.
const CAUSE_CHAIN_MAX: usize = 8;

impl DescribeResponse {
    /// Returns the service whose failures are the likely cause of this service's alarms, if any.
    pub fn likely_cause(&self) -> Option<&str> {
        let mut causes = self.alarms.iter().map(|alarm| alarm.likely_cause.as_str());
        causes.find(|cause| !cause.is_empty())
    }
}

/// Sorts services by urgency, then by name.
///
/// In a cascading failure, the service that is the likely cause is directly followed by the
/// services it affects. Among equally healthy services, those causing failures elsewhere come
/// first.
pub fn sort_by_urgency(services: &mut [DescribeResponse]) {
    let health: HashMap<String, _> = services
        .iter()
        .map(|service| (service.service.clone(), service.health()))
        .collect();
    let causes: HashMap<String, String> = services
        .iter()
        .filter_map(|service| Some((service.service.clone(), service.likely_cause()?.to_owned())))
        .collect();
    let causing_services: HashSet<&String> = causes.values().collect();

    services.sort_by_cached_key(|service| {
        // Follow the chain of likely causes to the root cause, which is `depth` hops away.
        let chain = std::iter::successors(Some(&service.service), |name| causes.get(*name));
        let (depth, root) = chain
            .take(CAUSE_CHAIN_MAX)
            .enumerate()
            .last()
            .unwrap_or((0, &service.service));

        // Only list a service under its root cause if the cause is at least as urgent.
        let (urgency, root) = match health.get(root) {
            Some(&root_health) if depth == 0 || root_health <= service.health() => {
                (root_health, root)
            }
            _ => (service.health(), &service.service),
        };

        (
            urgency,
            !causing_services.contains(root),
            root.clone(),
            depth,
            service.service.clone(),
        )
    });
}
