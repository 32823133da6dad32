//! Collects request totals from all replicas.

use std::time::Duration;

use trimtab_load::poll::Poll;
use trimtab_proto::SERVICES_PER_PAGE_MAX;
use trimtab_proto::internal::v1::{LoadRequest, LoadResponse, TablePeriod};
use trimtab_registry::name::ServiceName;

use crate::callers::Callers;
use crate::callers::reports::report_limit::REPORT_INTERVAL;

impl Callers {
    /// Collects cluster-wide totals for `services`. `timeout` applies to each peer request.
    pub(crate) async fn poll_load(
        &self,
        services: &[ServiceName],
        table: TablePeriod,
        timeout: Duration,
    ) -> Poll {
        let mut poll = Poll::default();
        for page in services.chunks(SERVICES_PER_PAGE_MAX as usize) {
            let now = self.cluster.started.elapsed();
            poll.record(self.cluster.id, Some(self.reports.totals(now, page, table)));

            let request = LoadRequest {
                services: page.iter().map(ToString::to_string).collect(),
                table: table.into(),
                ..LoadRequest::default()
            };
            for (replica, response) in self.cluster.peers.query_all(timeout, &request).await {
                poll.record(replica, response);
            }
        }
        poll
    }

    /// Collects totals for every group with recent traffic, `period` after the previous call.
    ///
    /// This is also how a replica learns its peers' hang limits, and where they have seen faults.
    pub(crate) async fn poll_active_groups(&self, period: Duration, timeout: Duration) -> Poll {
        let now = self.cluster.started.elapsed();
        let instance_window = period + REPORT_INTERVAL;
        let mut poll = Poll::default();
        let local = self.reports.active_groups(now, instance_window);
        poll.record(self.cluster.id, Some(local));

        let request = LoadRequest {
            all_groups: true,
            instance_window_millis: instance_window.as_millis() as u64,
            ..LoadRequest::default()
        };
        let responses = self.cluster.peers.query_all(timeout, &request).await;

        let responded = responses.iter().flat_map(|(_, response)| response);
        let limits = responded.flat_map(|response| &response.hang_limits);
        self.reports.hang_limits.lock().set_peer_limits(limits);

        for (replica, response) in responses {
            poll.record(replica, response);
        }
        self.reports
            .record_peer_faults(now, poll.services_with_instance_faults());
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
