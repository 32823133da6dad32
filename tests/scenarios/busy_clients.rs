//! Busy or stalled clients must not delay Raft messages or other requests.

use std::sync::{Arc, Barrier};
use std::thread;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::timeout;
use trimtab_proto::v1::AcksRequest;
use trimtab_proto::v1::routing_client::RoutingClient;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::WAIT_TIMEOUT;
use trimtab_tests::harness::Harness;

/// Long enough to tolerate scheduling delays on a busy machine, but short enough to wait out twice.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// More than twice the election timeout, so blocked heartbeats would trigger an election.
const BUSY_FOR: Duration = Duration::from_secs(8);

async fn leader_and_term(cluster: &Cluster) -> (u64, u64) {
    let leader = cluster.leader().await;
    let statuses = cluster.status(leader).await;
    let status = statuses.iter().find(|status| status.id == leader);
    (leader, status.expect("the leader has a status").term)
}

#[tokio::test(flavor = "multi_thread")]
async fn saturated_request_threads_do_not_trigger_an_election() {
    let harness = Harness::replicas(3).election_timeout(ELECTION_TIMEOUT);
    let cluster = harness.tls().start().await;
    let before = leader_and_term(&cluster).await;
    let threads = Handle::current().metrics().num_workers();
    let (began, ends) = (
        Arc::new(Barrier::new(2)),
        Arc::new(Barrier::new(threads + 1)),
    );
    for _ in 0..threads {
        let (begins, ends) = (Arc::clone(&began), Arc::clone(&ends));
        tokio::spawn(async move {
            begins.wait();
            ends.wait();
        });
        began.wait();
    }
    thread::sleep(BUSY_FOR);
    ends.wait();
    assert_eq!(leader_and_term(&cluster).await, before);
}

/// Collecting acks holds permits and a lock while querying other replicas. These must be released
/// even if the client never reads the response.
#[tokio::test(flavor = "multi_thread")]
async fn acks_stream_that_is_not_read_does_not_block_other_streams() {
    let cluster = Cluster::start_secure(3).await;
    let request = AcksRequest {
        services: (0..32).map(|number| format!("s{number}")).collect(),
        revision: u64::MAX,
    };
    let mut stalled = RoutingClient::new(cluster.stalled_channel_as(1, "service/cart"));
    let _unread = stalled.acks(request.clone()).await.expect("a stream");
    let mut reading = RoutingClient::new(cluster.channel_as(1, "service/cart"));
    let mut acks = reading.acks(request).await.expect("a stream").into_inner();
    for _ in 0..3 {
        let response = timeout(WAIT_TIMEOUT, acks.message())
            .await
            .expect("in time");
        assert!(!response.expect("no error").expect("a response").complete);
    }
}
