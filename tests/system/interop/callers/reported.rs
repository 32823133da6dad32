//! Reads load reports from a single-replica registry.
//!
//! `status` only covers the last 10 seconds, which makes its counts timing-dependent. This module
//! reads the cumulative totals that rollouts use instead.

use std::fmt::Debug;

use tokio::runtime::Handle;
use tonic::transport::{Channel, Endpoint};
use trimtab_proto::internal::v1::peer_client::PeerClient;
use trimtab_proto::internal::v1::query_request::Query;
use trimtab_proto::internal::v1::query_response::Answer;
use trimtab_proto::internal::v1::{
    LoadRequest, LoadTotals, QueryRequest, RequestTotals, TablePeriod,
};
use trimtab_proto::v1::GetReplicaIdRequest;
use trimtab_proto::v1::cluster_client::ClusterClient;
use trimtab_tests::eventually::{WAIT_TIMEOUT, wait_at_most};

use crate::fixture::Fixture;

/// A reader for one service's load reports.
pub(crate) struct LoadReports {
    runtime: Handle,
    replica: PeerClient<Channel>,
    request: QueryRequest,
}

impl LoadReports {
    pub(crate) fn new(fixture: &Fixture, service: &str) -> Self {
        let runtime = fixture.admin.runtime.handle().clone();
        let address = format!("http://{}", fixture.registry.endpoints());
        let endpoint = Endpoint::from_shared(address).expect("the address of one replica");
        let channel = runtime.block_on(endpoint.connect()).expect("connected");
        let mut cluster = ClusterClient::new(channel.clone());
        let id = runtime.block_on(cluster.get_replica_id(GetReplicaIdRequest {}));
        let request = QueryRequest {
            cluster_id: id.expect("the id of the cluster").get_ref().cluster_id,
            query: Some(Query::Load(LoadRequest {
                all_dependencies: false,
                instance_window_millis: 0,
                services: vec![service.to_owned()],
                all_groups: false,
                table: TablePeriod::Total.into(),
            })),
        };
        LoadReports {
            runtime,
            replica: PeerClient::new(channel),
            request,
        }
    }

    /// Returns the traffic routed to `group` by weight, including per-method counts.
    pub(crate) fn group(&self, group: &str) -> LoadTotals {
        self.find(group, "")
    }

    /// Returns the group's request counters.
    pub(crate) fn totals(&self, group: &str) -> RequestTotals {
        self.group(group).totals.unwrap_or_default()
    }

    /// Returns an instance's error count.
    pub(crate) fn errors_of(&self, group: &str, instance: &str) -> u64 {
        self.find(group, instance).totals.unwrap_or_default().errors
    }

    fn find(&self, group: &str, instance: &str) -> LoadTotals {
        let mut replica = self.replica.clone();
        let response = self.runtime.block_on(replica.query(self.request.clone()));
        let Some(Answer::Load(load)) = response.expect("an answer").into_inner().answer else {
            panic!("expected a load response")
        };
        let mut rows = load
            .services
            .into_iter()
            .flat_map(|service| service.by_weight);
        rows.find(|row| row.group == group && row.instance_id == instance)
            .unwrap_or_default()
    }
}

/// Polls until `read` returns `expected`, since load reports only arrive about once a second.
///
/// # Panics
///
/// Panics if the values still differ after [`WAIT_TIMEOUT`].
#[track_caller]
pub(crate) fn assert_eventually_eq<T: Debug + PartialEq>(
    what: &str,
    expected: &T,
    read: impl Fn() -> T,
) {
    if wait_at_most(WAIT_TIMEOUT, || (read() == *expected).then_some(())).is_none() {
        assert_eq!(read(), *expected, "{what}");
    }
}
