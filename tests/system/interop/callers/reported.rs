//! Reads the calls that callers have reported to a registry with one replica.
//!
//! `status` has only the last 10 seconds, so its counts depend on the speed of the machine. These
//! are the totals since the start, from which rollouts take their intervals.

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

/// The reports about one service.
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

    /// The calls to a group that followed the weights, with their methods.
    pub(crate) fn group(&self, group: &str) -> LoadTotals {
        self.find(group, "")
    }

    /// The counters of a group.
    pub(crate) fn totals(&self, group: &str) -> RequestTotals {
        self.group(group).totals.unwrap_or_default()
    }

    /// The failed calls of one instance.
    pub(crate) fn errors_of(&self, group: &str, instance: &str) -> u64 {
        self.find(group, instance).totals.unwrap_or_default().errors
    }

    fn find(&self, group: &str, instance: &str) -> LoadTotals {
        let mut replica = self.replica.clone();
        let response = self.runtime.block_on(replica.query(self.request.clone()));
        let Some(Answer::Load(load)) = response.expect("an answer").into_inner().answer else {
            panic!("the answer has no totals")
        };
        let mut rows = load
            .services
            .into_iter()
            .flat_map(|service| service.by_weight);
        rows.find(|row| row.group == group && row.instance_id == instance)
            .unwrap_or_default()
    }
}

/// Waits until `read` returns `expected`, because reports come about once a second.
///
/// # Panics
/// After [`WAIT_TIMEOUT`], with both values.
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
