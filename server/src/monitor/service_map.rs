//! Builds the service map, which shows the traffic between services.

use std::collections::{BTreeMap, BTreeSet};

use tonic::Status;
use trimtab_load::dependencies::Requests;
use trimtab_load::load::LOAD_WINDOW;
use trimtab_load::poll::Edge;
use trimtab_proto::screens::v1alpha1::{Dependency, ServiceMap};
use trimtab_proto::v1::{DescribeResponse, ServiceHealth};
use trimtab_registry::name::ServiceName;

use crate::convert;
use crate::monitor::Monitor;
use crate::monitor::overview::is_unhealthy;
use crate::raft::transport::query::QUERY_TIMEOUT;

/// Maximum number of services that fit legibly on one screen.
const SERVICES_MAX: usize = 40;

impl Monitor {
    /// Returns a map of `center` and its neighbors.
    ///
    /// If `center` is `None`, the map shows every service. If there are too many to fit, it shows
    /// only the unhealthy services.
    pub(crate) async fn service_map(
        &self,
        center: Option<&ServiceName>,
    ) -> Result<ServiceMap, Status> {
        self.cluster.require_caught_up()?;

        let (status, poll) = tokio::join!(
            self.recent_status(),
            self.callers.poll_dependencies(QUERY_TIMEOUT)
        );
        let status = status?;
        let edges = poll.dependencies();
        let center = center.map(ServiceName::as_str);

        let existing: Vec<&DescribeResponse> = status
            .services
            .iter()
            .filter(|service| service.health() != ServiceHealth::Gone)
            .collect();
        let mut services = match center {
            Some(center) => center_and_neighbors(center, &existing, &edges),
            None if existing.len() <= SERVICES_MAX => existing.clone(),
            None => unhealthy_services(&existing),
        };

        // The center comes first, so it is never omitted.
        let omitted = services.len().saturating_sub(SERVICES_MAX);
        services.truncate(SERVICES_MAX);

        let visible = names(&services);
        let registered = names(&existing);
        let is_on_map = |caller: &str, callee: &str| match center {
            Some(center) => center == caller || center == callee,
            // Keep edges from callers that aren't registered services, such as batch jobs.
            None => {
                visible.contains(callee)
                    && (visible.contains(caller) || !registered.contains(caller))
            }
        };
        let dependencies: Vec<Dependency> = edges
            .iter()
            .filter(|(edge, _)| is_on_map(edge.caller, edge.callee))
            .take(SERVICES_MAX * SERVICES_MAX)
            .map(|(edge, requests)| Dependency {
                caller_service: edge.caller.to_owned(),
                caller_group: edge.caller_group.to_owned(),
                service: edge.callee.to_owned(),
                requests: requests.requests,
                errors: requests.errors,
                latency_mean: requests.mean_latency().map(convert::duration),
            })
            .collect();

        Ok(ServiceMap {
            dependencies,
            services: services.into_iter().cloned().collect(),
            window: Some(convert::duration(
                self.cluster.started.elapsed().min(LOAD_WINDOW),
            )),
            total: existing.len() as u32,
            omitted: omitted as u32,
            unreachable_replicas: poll.unreachable().map(u64::from).collect(),
        })
    }
}

/// Returns `center`, followed by its direct callers and dependencies.
fn center_and_neighbors<'a>(
    center: &str,
    services: &[&'a DescribeResponse],
    edges: &BTreeMap<Edge<'_>, Requests>,
) -> Vec<&'a DescribeResponse> {
    let mut wanted = BTreeSet::from([center]);
    for &Edge { caller, callee, .. } in edges.keys() {
        if caller == center {
            wanted.insert(callee);
        } else if callee == center {
            wanted.insert(caller);
        }
    }

    let mut selected = services.to_vec();
    selected.retain(|service| wanted.contains(service.service.as_str()));
    selected.sort_by_key(|service| service.service != center);
    selected
}

fn unhealthy_services<'a>(services: &[&'a DescribeResponse]) -> Vec<&'a DescribeResponse> {
    services
        .iter()
        .copied()
        .filter(|service| is_unhealthy(service))
        .collect()
}

fn names<'a>(services: &[&'a DescribeResponse]) -> BTreeSet<&'a str> {
    services
        .iter()
        .map(|service| service.service.as_str())
        .collect()
}
