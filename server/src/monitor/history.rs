//! Reads the current revision and each service's route and history.

use tonic::Status;
use trimtab_proto::v1::{
    GetRevisionResponse, GetRouteRequest, GetRouteResponse, HistoryRequest, HistoryResponse,
};
use trimtab_registry::name::ServiceName;

use crate::convert;
use crate::errors::from_invalid;
use crate::monitor::Monitor;
use crate::raft::request::Priority;

impl Monitor {
    /// Returns a revision that includes every acknowledged write.
    pub(crate) async fn get_revision(
        &self,
        priority: Priority,
    ) -> Result<GetRevisionResponse, Status> {
        let revision = self.cluster.raft.revision(priority).await?;
        Ok(GetRevisionResponse { revision })
    }

    /// Returns the latest route that this replica has applied.
    pub(crate) fn get_route(&self, request: GetRouteRequest) -> Result<GetRouteResponse, Status> {
        let service = ServiceName::parse(&request.service).map_err(from_invalid)?;
        self.cluster.require_caught_up()?;

        let possibly_stale = self.cluster.possibly_stale();
        let view = self.callers.applied_view(&service)?;
        let route = convert::route(&view.route);
        Ok(GetRouteResponse {
            service: service.to_string(),
            possibly_stale,
            policy_checksum: route.policy_checksum(),
            rules_checksum: route.rules_checksum(),
            route: Some(route),
            route_revision: view.route_revision.0,
        })
    }

    /// Returns a service's change history, newest first.
    pub(crate) async fn history(&self, request: HistoryRequest) -> Result<HistoryResponse, Status> {
        let service = ServiceName::parse(&request.service).map_err(from_invalid)?;
        self.cluster.require_caught_up()?;

        let limit = match request.limit {
            0 => usize::MAX,
            limit => limit as usize,
        };
        let possibly_stale = self.cluster.possibly_stale();

        let name = service.clone();
        let changes = self
            .cluster
            .raft
            .read(move |registry| {
                let service = registry.service(&name)?;
                let changes = service.history().chain(service.other_changes());
                let mut changes: Vec<_> = changes.cloned().collect();
                changes.sort_by_key(|change| std::cmp::Reverse(change.revision));
                changes.truncate(limit);
                Some(changes)
            })
            .await?
            .ok_or_else(|| self.cluster.unknown_service(&service))?;

        Ok(HistoryResponse {
            possibly_stale,
            changes: changes
                .iter()
                .map(|change| convert::change(change))
                .collect(),
        })
    }
}
