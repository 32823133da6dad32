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
    /// each request `within` this time.
    pub(crate) async fn poll_load(
        &self,
        services: Option<&[ServiceName]>,
        table: TablePeriod,
        within: Duration,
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
            let answers = self.cluster.peers.ask_all(within, &request).await;

            if services.is_none() {
                let answered = answers.iter().flat_map(|(_, answer)| answer);
                let limits = answered.flat_map(|answer| &answer.hang_limits);
                self.reports.hang_limits.lock().set_others(limits);
            }
            for (replica, answer) in answers {
                poll.add(replica, answer);
            }
        }
        poll
    }

    /// All dependencies with a recent call.
    pub(crate) async fn poll_dependencies(&self, within: Duration) -> Poll {
        let cluster = &self.cluster;
        let mut poll = Poll::default();
        let local = self.reports.all_dependencies(cluster.started.elapsed());
        poll.add(cluster.id, Some(local));

        let request = LoadRequest {
            all_dependencies: true,
            ..LoadRequest::default()
        };
        for (replica, answer) in cluster.peers.ask_all(within, &request).await {
            poll.add(replica, answer);
        }
        poll
    }
}
