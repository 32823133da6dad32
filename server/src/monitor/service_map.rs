//! Selects the services of a map, with the calls between them.

use std::collections::BTreeSet;

use tonic::Status;
use trimtab_load::load::LOAD_WINDOW;
use trimtab_proto::screens::v1alpha1::{Dependency, ServiceMap};
use trimtab_proto::v1::ServiceHealth;
use trimtab_registry::name::ServiceName;

use crate::convert;
use crate::monitor::Monitor;
use crate::monitor::overview::is_unhealthy;
use crate::raft::transport::query::ASK_TIMEOUT;

/// A map with more services cannot be read on one screen.
const SERVICES_MAX: usize = 40;

impl Monitor {
    /// The neighbours of `center`. Without it, all services if they are few, and otherwise the
    /// unhealthy ones.
    pub(crate) async fn service_map(
        &self,
        center: Option<&ServiceName>,
    ) -> Result<ServiceMap, Status> {
        self.cluster.require_caught_up()?;
        let (status, poll) = tokio::join!(
            self.recent_status(),
            self.callers.poll_dependencies(ASK_TIMEOUT)
        );
        let (status, edges) = (status?, poll.dependencies());
        let center = center.map(ServiceName::as_str);
        let neighbours = edges
            .keys()
            .filter_map(|&(caller, _, called)| match center? {
                center if center == caller => Some(called),
                center => (center == called).then_some(caller),
            });
        let neighbours: BTreeSet<&str> = neighbours.chain(center).collect();
        let all = Vec::from_iter(
            status
                .services
                .iter()
                .filter(|service| service.health() != ServiceHealth::Gone),
        );
        let mut services = all.clone();
        services.retain(|service| match center {
            Some(_) => neighbours.contains(service.service.as_str()),
            None => all.len() <= SERVICES_MAX || is_unhealthy(service),
        });
        services.sort_by_key(|service| Some(service.service.as_str()) != center);
        let omitted = services.len().saturating_sub(SERVICES_MAX);
        services.truncate(SERVICES_MAX);
        let shown: BTreeSet<&str> = services
            .iter()
            .map(|service| service.service.as_str())
            .collect();
        // A caller need not be a registered service, such as a batch job.
        let registered: BTreeSet<&str> =
            all.iter().map(|service| service.service.as_str()).collect();
        let dependencies = edges
            .iter()
            .filter(|&(&(caller, _, called), _)| match center {
                Some(center) => center == caller || center == called,
                None => {
                    shown.contains(called)
                        && (shown.contains(caller) || !registered.contains(caller))
                }
            });
        let dependencies = dependencies.take(SERVICES_MAX * SERVICES_MAX).map(
            |(&(caller, group, called), calls)| Dependency {
                caller_service: caller.to_owned(),
                caller_group: group.to_owned(),
                service: called.to_owned(),
                calls: calls.calls,
                errors: calls.errors,
                latency_mean: calls.mean_latency().map(convert::duration),
            },
        );
        Ok(ServiceMap {
            dependencies: dependencies.collect(),
            services: services.into_iter().cloned().collect(),
            window: Some(convert::duration(
                self.cluster.started.elapsed().min(LOAD_WINDOW),
            )),
            total: all.len() as u32,
            omitted: omitted as u32,
            unreachable_replicas: poll.unreachable().collect(),
        })
    }
}
