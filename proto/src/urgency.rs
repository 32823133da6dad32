//! The order in which services are shown to operators.

use std::collections::{HashMap, HashSet};

use crate::v1::DescribeResponse;

impl DescribeResponse {
    /// The other service whose failures likely cause an alarm of this one.
    pub fn likely_cause(&self) -> Option<&str> {
        let mut causes = self.alarms.iter().map(|alarm| alarm.likely_cause.as_str());
        causes.find(|cause| !cause.is_empty())
    }
}

/// Sorts the most urgent services first, and then by name. The services whose failures have a
/// likely cause directly follow that cause, and a cause of others precedes the services of its
/// health.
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
        // A cause can have a cause itself. The bound ends a cycle.
        let chain = std::iter::successors(Some(&service.service), |name| causes.get(*name));
        let (depth, root) = chain
            .take(8)
            .enumerate()
            .last()
            .unwrap_or((0, &service.service));
        let urgency = health
            .get(root)
            .filter(|health| depth == 0 || **health <= service.health());
        let (urgency, root) = urgency.map_or((service.health(), &service.service), |health| {
            (*health, root)
        });
        (
            urgency,
            !with_symptoms.contains(root),
            root.clone(),
            depth,
            service.service.clone(),
        )
    });
}
