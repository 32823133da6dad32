//! Asks all replicas for their totals of calls.

use std::time::Duration;

use trimtab_load::poll::Poll;
use trimtab_proto::SERVICES_PER_PAGE_MAX;
use trimtab_proto::internal::v1::{LoadRequest, TablePeriod};
use trimtab_registry::name::ServiceName;

use crate::raft::transport::requests::Client;
use crate::replica::context::Context;

impl Context {
    /// The totals of these services. Without `services`: those of all groups with a recent call.
    /// Each replica must answer each request `within` this time.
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
            let now = self.started.elapsed();
            let own = match services {
                Some(_) => self.reports.totals(now, page, table),
                None => self.reports.active_groups(now),
            };
            poll.add(self.id, Some(own));
            let request = LoadRequest {
                cluster_id: self.peers.own().cluster_id,
                services: page.iter().map(ToString::to_string).collect(),
                all_groups: services.is_none(),
                table: table.into(),
            };
            let call = |mut client: Client| {
                let request = request.clone();
                async move { client.load(request).await }
            };
            for (replica, answer) in self.peers.ask_all(within, call).await {
                poll.add(replica, answer);
            }
        }
        poll
    }
}
