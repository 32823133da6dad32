//! Reports the status of sources to operators.

use tokio::time::Instant;
use tonic::Status;
use trimtab_proto::v1::{AllowedNamespace, ListSourcesResponse, SourceStatus, StaleNamespace};
use trimtab_registry::service::Service;
use trimtab_registry::source::SourceName;
use trimtab_registry::state::Registry;

use crate::monitor::Monitor;
use crate::monitor::alarms::cluster::self_declared_leader;

impl Monitor {
    /// Lists the sources as the leader sees them, and the allowed namespaces.
    pub(crate) async fn list_sources(&self) -> Result<ListSourcesResponse, Status> {
        self.cluster.raft.read_barrier().await?;
        let replicas = self.cluster_status().await.replicas;
        let leader_id = self_declared_leader(&replicas);
        let leader = replicas
            .into_iter()
            .find(|replica| Some(replica.id) == leader_id.map(u64::from))
            .ok_or_else(|| Status::unavailable("the leader is unavailable; try again"))?;

        let registry = self.cluster.raft.registry();
        let allowed = registry.allowed().flat_map(|(service, namespaces)| {
            namespaces.iter().map(move |from| AllowedNamespace {
                service: service.to_string(),
                source: from.source.to_string(),
                namespace: from.namespace.to_string(),
            })
        });
        Ok(ListSourcesResponse {
            sources: leader.sources,
            allowed: allowed.collect(),
        })
    }
}

/// Returns the sources that are connected or have instances. Empty unless this replica is the
/// leader.
///
/// `predicate` filters the sources before their instances are counted.
pub(super) fn statuses(
    monitor: &Monitor,
    predicate: fn(&SourceStatus) -> bool,
) -> Vec<SourceStatus> {
    let registry = monitor.cluster.raft.registry();
    let mut statuses = monitor
        .instances
        .sources
        .statuses(Instant::now(), registry.sources());
    for (name, status) in &mut statuses {
        status.stale_namespaces = stale_namespaces(monitor, &registry, name);
    }

    let wanted = statuses.into_iter().filter(|(_, status)| predicate(status));
    let counted = wanted.map(|(name, status)| {
        let instances = registry
            .services_for_source(&name)
            .flat_map(Service::instances);
        let imported = instances.filter(|instance| instance.is_from_source(&name));
        SourceStatus {
            instances: imported.count() as u32,
            ..status
        }
    });

    let is_connected =
        |status: &SourceStatus| !status.active.is_empty() || !status.standby.is_empty();
    counted
        .filter(|status| status.instances > 0 || is_connected(status))
        .collect()
}

/// Returns the namespaces that `source` can't read or doesn't watch, with their instance counts.
fn stale_namespaces(
    monitor: &Monitor,
    registry: &Registry,
    source: &SourceName,
) -> Vec<StaleNamespace> {
    let allowed = || {
        registry
            .allowed()
            .flat_map(|(service, namespaces)| namespaces.iter().map(move |from| (service, from)))
            .filter(|(_, from)| from.source == *source)
    };
    let names = allowed().map(|(_, from)| &from.namespace).collect();
    let mut stale = monitor
        .instances
        .sources
        .stale_namespaces(Instant::now(), source, names)
        .unwrap_or_default();

    for (service, from) in allowed() {
        if let Some(namespace) = stale
            .iter_mut()
            .find(|namespace| namespace.name == from.namespace.as_str())
        {
            let instances = registry
                .service(service)
                .into_iter()
                .flat_map(Service::instances);
            namespace.instances += instances
                .filter(|instance| instance.origin().is_some_and(|origin| origin.from == *from))
                .count() as u32;
        }
    }

    // An unwatched namespace only matters if it still has instances.
    stale.retain(|namespace| namespace.instances > 0 || !namespace.problem.is_empty());
    stale
}
