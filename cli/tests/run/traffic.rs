//! Tests that rolling updates under load don't fail any requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use tokio::task::JoinHandle;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use trimtab_client::{Balancer, Client};
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::eventually;

use crate::fixture::{Fixture, SERVICE};
use crate::supervisor::Supervisor;
use crate::test_program::TestProgram;

const CALLERS: usize = 4;

/// Number of consecutive replacements in each test.
const RELEASES: usize = 4;

/// Callers that each send requests in a loop.
///
/// Requests that reach an instance must not be retried, since that would hide failures.
struct Traffic {
    completed: Vec<Arc<AtomicU64>>,
    is_done: Arc<AtomicBool>,
    callers: Vec<JoinHandle<Vec<String>>>,
}

impl Traffic {
    async fn begin(endpoints: &str) -> Self {
        let client = Client::new(endpoints).unwrap();
        let balancer = client.service(SERVICE).connect().await.unwrap();
        let is_done = Arc::new(AtomicBool::new(false));
        let completed: Vec<Arc<AtomicU64>> = (0..CALLERS).map(|_| Arc::default()).collect();
        let callers = completed.iter().map(|completed| {
            let (completed, is_done) = (Arc::clone(completed), Arc::clone(&is_done));
            tokio::spawn(call(balancer.clone(), completed, is_done))
        });
        Self {
            callers: callers.collect(),
            completed,
            is_done,
        }
    }

    /// Waits for the requests currently in flight to complete.
    async fn await_requests_in_flight(&self) {
        let counts = || {
            self.completed
                .iter()
                .map(|count| count.load(Ordering::SeqCst))
        };
        let before: Vec<u64> = counts().collect();
        let are_complete = || counts().zip(&before).all(|(now, before)| now > before + 1);
        eventually("more requests", async || are_complete(), |over| *over).await;
    }

    /// Stops the callers and returns their errors.
    async fn end(self) -> Vec<String> {
        self.is_done.store(true, Ordering::SeqCst);
        let mut failures = Vec::new();
        for caller in self.callers {
            failures.extend(caller.await.unwrap());
        }
        failures
    }
}

async fn call(
    balancer: Balancer,
    completed: Arc<AtomicU64>,
    is_done: Arc<AtomicBool>,
) -> Vec<String> {
    let mut client = HealthClient::new(balancer);
    let mut failures = Vec::new();
    while !is_done.load(Ordering::SeqCst) {
        match client.check(HealthCheckRequest::default()).await {
            Ok(_) => completed.fetch_add(1, Ordering::SeqCst),
            Err(status) => {
                failures.push(status.to_string());
                completed.fetch_add(1, Ordering::SeqCst)
            }
        };
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    failures
}

async fn start(fixture: &Fixture, id: usize, group: &str) -> (Supervisor, TestProgram) {
    let (id, address) = (format!("i{id}"), unused_address().to_string());
    let flags = [
        "--check",
        "grpc",
        "--id",
        &id,
        "--address",
        &address,
        "--group",
        group,
    ];
    let (mut supervisor, mut program) = fixture.start(&flags).await;
    program.send("serve-grpc").await;
    supervisor.event("registered").await;
    (supervisor, program)
}

/// Performs a rolling update under load and asserts that no requests fail.
///
/// `group_of` maps each instance's index to its group.
async fn rolling_replace(group_of: impl Fn(usize) -> String) -> Fixture {
    let fixture = Fixture::new().await;
    let (mut old, mut old_program) = start(&fixture, 0, &group_of(0)).await;
    let traffic = Traffic::begin(&fixture.cluster.endpoints()).await;
    for id in 1..=RELEASES {
        traffic.await_requests_in_flight().await;
        let (new, new_program) = start(&fixture, id, &group_of(id)).await;
        old.signal(Signal::TERM);
        old_program.until("signal TERM").await;
        // Finish in-flight requests before exiting, as a real server would.
        traffic.await_requests_in_flight().await;
        old_program.send("exit 0").await;
        assert_eq!(old.wait_for_exit().await, 0);
        assert_eq!(old.count("drained"), 1, "{:?}", old.events);
        (old, old_program) = (new, new_program);
    }
    traffic.await_requests_in_flight().await;
    assert_eq!(traffic.end().await, Vec::<String>::new());
    assert_eq!(fixture.instances().await.len(), 1);
    drop((old, old_program));
    fixture
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_update_within_one_group_drops_no_requests() {
    rolling_replace(|_| "v1".to_owned()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_update_across_groups_drops_no_requests() {
    let fixture = rolling_replace(|id| format!("v{id}")).await;
    let route = fixture.cluster.operator().route(SERVICE).await.unwrap();
    assert_eq!(
        route.route().weights_by_group(),
        [("v0".to_owned(), 10_000)].into()
    );
}
