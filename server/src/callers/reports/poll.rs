//! Collects request totals from all replicas.

use std::time::Duration;

use trimtab_load::poll::Poll;
use trimtab_proto::SERVICES_PER_PAGE_MAX;
use trimtab_proto::internal::v1::{LoadRequest, LoadResponse, TablePeriod};
use trimtab_registry::name::ServiceName;

use crate::callers::Callers;

impl Callers {
    /// Collects cluster-wide totals for `services`.
    ///
    /// If `services` is `None`, collects totals for every group with recent traffic and also
    /// refreshes the peers' hang limits. `timeout` applies to each peer request.
    pub(crate) async fn poll_load(
        &self,
        services: Option<&[ServiceName]>,
        table: TablePeriod,
        timeout: Duration,
    ) -> Poll {
        let pages: Vec<&[ServiceName]> = match services {
            Some(services) => services.chunks(SERVICES_PER_PAGE_MAX as usize).collect(),
            None => vec![&[]],
        };

        let mut poll = Poll::default();
        for page in pages {
            let now = self.cluster.started.elapsed();
            let local = match services {
                Some(_) => self.reports.totals(now, page, table),
                None => self.reports.active_groups(now),
            };
            poll.record(self.cluster.id, Some(local));

            let request = LoadRequest {
                services: page.iter().map(ToString::to_string).collect(),
                all_groups: services.is_none(),
                table: table.into(),
                all_dependencies: false,
            };
            let responses = self.cluster.peers.query_all(timeout, &request).await;

            if services.is_none() {
                let responded = responses.iter().flat_map(|(_, response)| response);
                let limits = responded.flat_map(|response| &response.hang_limits);
                self.reports.hang_limits.lock().set_peer_limits(limits);
            }
            for (replica, response) in responses {
                poll.record(replica, response);
            }
        }
        poll
    }

    /// Collects all dependencies with recent traffic.
    pub(crate) async fn poll_dependencies(&self, timeout: Duration) -> Poll {
        let now = self.cluster.started.elapsed();
        let local = self.reports.all_dependencies(now);
        let request = LoadRequest {
            all_dependencies: true,
            ..LoadRequest::default()
        };
        self.poll_peers(local, &request, timeout).await
    }

    /// Returns the services that may have a high error rate, without collecting any totals.
    pub(crate) async fn poll_failing_services(&self, timeout: Duration) -> Vec<ServiceName> {
        // Responses always include the dependencies with errors, even if no service is requested.
        let now = self.cluster.started.elapsed();
        let local = self.reports.totals(now, &[], TablePeriod::Unspecified);
        let request = LoadRequest::default();
        let poll = self.poll_peers(local, &request, timeout).await;
        poll.failing_services()
    }

    /// Combines this replica's response to `request` with those of its peers.
    async fn poll_peers(
        &self,
        local: LoadResponse,
        request: &LoadRequest,
        timeout: Duration,
    ) -> Poll {
        let mut poll = Poll::default();
        poll.record(self.cluster.id, Some(local));
        for (replica, response) in self.cluster.peers.query_all(timeout, request).await {
            poll.record(replica, response);
        }
        poll
    }
}
