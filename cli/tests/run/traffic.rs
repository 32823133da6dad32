//! Rolling updates of supervised programs under load. No call may fail.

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

/// The number of programs that are replaced, one after another.
const RELEASES: usize = 4;

/// Callers that each make one call after another. The client must not retry a call that an instance
/// has received.
struct Traffic {
    answered: Vec<Arc<AtomicU64>>,
    is_over: Arc<AtomicBool>,
    callers: Vec<JoinHandle<Vec<String>>>,
}

impl Traffic {
    async fn begin(endpoints: &str) -> Self {
        let client = Client::new(endpoints).unwrap();
        let balancer = client.service(SERVICE).connect().await.unwrap();
        let is_over = Arc::new(AtomicBool::new(false));
        let answered: Vec<Arc<AtomicU64>> = (0..CALLERS).map(|_| Arc::default()).collect();
        let callers = answered.iter().map(|answered| {
            let (answered, is_over) = (Arc::clone(answered), Arc::clone(&is_over));
            tokio::spawn(call(balancer.clone(), answered, is_over))
        });
        Self {
            callers: callers.collect(),
            answered,
            is_over,
        }
    }

    /// Waits until the calls that are in flight now have ended.
    async fn await_requests_in_flight(&self) {
        let counts = || {
            self.answered
                .iter()
                .map(|count| count.load(Ordering::SeqCst))
        };
        let before: Vec<u64> = counts().collect();
        let are_over = || counts().zip(&before).all(|(now, before)| now > before + 1);
        eventually("more calls", async || are_over(), |over| *over).await;
    }

    /// Stops the callers, and returns the errors of the failed calls.
    async fn end(self) -> Vec<String> {
        self.is_over.store(true, Ordering::SeqCst);
        let mut failures = Vec::new();
        for caller in self.callers {
            failures.extend(caller.await.unwrap());
        }
        failures
    }
}

async fn call(
    balancer: Balancer,
    answered: Arc<AtomicU64>,
    is_over: Arc<AtomicBool>,
) -> Vec<String> {
    let mut client = HealthClient::new(balancer);
    let mut failures = Vec::new();
    while !is_over.load(Ordering::SeqCst) {
        match client.check(HealthCheckRequest::default()).await {
            Ok(_) => answered.fetch_add(1, Ordering::SeqCst),
            Err(status) => {
                failures.push(status.to_string());
                answered.fetch_add(1, Ordering::SeqCst)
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
    program.tell("serve-grpc").await;
    supervisor.event("registered").await;
    (supervisor, program)
}

/// Makes a rolling update under load, and checks that no call fails. `group_of` returns the group
/// of each program.
async fn replace_one_by_one(group_of: impl Fn(usize) -> String) -> Fixture {
    let fixture = Fixture::open().await;
    let (mut old, mut old_program) = start(&fixture, 0, &group_of(0)).await;
    let traffic = Traffic::begin(&fixture.cluster.endpoints()).await;
    for id in 1..=RELEASES {
        traffic.await_requests_in_flight().await;
        let (new, new_program) = start(&fixture, id, &group_of(id)).await;
        old.signal(Signal::TERM);
        old_program.until("signal TERM").await;
        // Like a real server, the program answers its open calls before it ends.
        traffic.await_requests_in_flight().await;
        old_program.tell("exit 0").await;
        assert_eq!(old.ended().await, 0);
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
async fn no_call_fails_while_programs_are_replaced_one_by_one() {
    replace_one_by_one(|_| "v1".to_owned()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_call_fails_when_each_replacement_is_a_group_of_its_own() {
    let fixture = replace_one_by_one(|id| format!("v{id}")).await;
    let route = fixture.cluster.operator().route(SERVICE).await.unwrap();
    assert_eq!(
        route.route().weights_by_group(),
        [("v0".to_owned(), 10_000)].into()
    );
}
