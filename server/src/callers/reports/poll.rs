//! Asks all replicas for their totals of calls.

use std::time::Duration;

use trimtab_load::poll::Poll;
use trimtab_proto::SERVICES_PER_PAGE_MAX;
use trimtab_proto::internal::v1::{LoadRequest, TablePeriod};
use trimtab_registry::name::ServiceName;

use crate::callers::Callers;

impl Callers {
    /// The totals of these services. Without `services`, returns the totals of all groups with a
    /// recent call, and also exchanges the limits for calls that hang. Each replica must answer
    /// each request `timeout` this time.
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
            poll.add(self.cluster.id, Some(local));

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
                poll.add(replica, response);
            }
        }
        poll
    }

    /// All dependencies with a recent call.
    pub(crate) async fn poll_dependencies(&self, timeout: Duration) -> Poll {
        let cluster = &self.cluster;
        let mut poll = Poll::default();
        let local = self.reports.all_dependencies(cluster.started.elapsed());
        poll.add(cluster.id, Some(local));

        let request = LoadRequest {
            all_dependencies: true,
            ..LoadRequest::default()
        };
        for (replica, response) in cluster.peers.query_all(timeout, &request).await {
            poll.add(replica, response);
        }
        poll
    }
}
