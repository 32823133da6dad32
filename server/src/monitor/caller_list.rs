//! Lists a service's callers across all replicas.

use tonic::Status;
use trimtab_proto::screens::v1alpha1::{CallerDetail, CallerList};
use trimtab_registry::name::ServiceName;

use crate::convert;
use crate::monitor::Monitor;
use crate::monitor::lagging_callers::lag;

const LISTED_MAX: usize = 1_000;

impl Monitor {
    pub(crate) async fn list_callers(&self, service: &ServiceName) -> Result<CallerList, Status> {
        self.cluster.require_caught_up()?;

        let route_revision = self.callers.applied_view(service)?.route_revision.0;
        let services = std::slice::from_ref(service);
        let cluster_acks = self.callers.ack_collector.collect(services).await;
        let changes = self.read_stored_state(service).await.changes;

        let _guard = self.describe_lock.lock().await;
        let acks = cluster_acks.acks(services, route_revision);
        let mut named: Vec<_> = cluster_acks
            .callers_of(service)
            .filter(|caller| !caller.caller_id.is_empty())
            .collect();
        named.sort_by_key(|&caller| (caller.revision.min(route_revision), &caller.name));
        let callers = named
            .into_iter()
            .take(LISTED_MAX)
            .map(|caller| CallerDetail {
                caller_id: caller.caller_id.clone(),
                name: caller.name.clone(),
                kind: caller.kind.clone(),
                part_of: self.callers.part_of(caller),
                zone: caller.zone.clone(),
                replica_id: caller.replica,
                revision: caller.revision,
                confirmed: caller.revision >= route_revision,
                lag: lag(caller.revision, &changes).map(convert::duration),
                nack_message: caller.nack_message.clone(),
            });

        Ok(CallerList {
            callers: callers.collect(),
            total: acks.callers as u32,
            confirmed: acks.confirmed() as u32,
            route_revision,
            warnings: acks
                .warnings()
                .chain(acks.reasons_to_wait.clone())
                .collect(),
        })
    }
}
