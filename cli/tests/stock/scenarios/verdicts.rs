//! Bad and healthy releases get their verdicts from real calls. All rollouts run side by side.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::interval;
use trimtab_admin::AdminClient;
use trimtab_client::Client;
use trimtab_proto::v1::{Rollout, RolloutState};
use trimtab_tests::releases::{CASES, Case, Verdict};

use crate::callers::Edge;
use crate::installs::Installs;
use crate::scripted::{self, Caller};
use crate::stage::Stage;

const PLAN: [&str; 6] = ["--steps", "50%", "--step-time", "1s", "--bake", "60s"];

/// On a slow machine the rate falls, so that Envoy is not overloaded.
const IN_FLIGHT_MAX: usize = 30;

/// A busy machine adds some 50 ms to the calls of both releases. That must not hide their ratio.
const LATENCY_SCALE: u32 = 5;

/// A longer call could count as one that hangs.
const LATENCY_MAX: Duration = Duration::from_secs(3);

/// A step that still waits by then would be held 80 s later. The simulated test waits for that.
const OVERDUE: Duration = Duration::from_secs(70);

pub(crate) fn through_envoy(installs: &Installs, directory: &Path) {
    play(installs, directory, true);
}

pub(crate) fn with_the_crate(installs: &Installs, directory: &Path) {
    play(installs, directory, false);
}

fn play(installs: &Installs, directory: &Path, has_edge: bool) {
    let stage = Stage::single(directory);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let _here = runtime.enter();
    let client = Client::new(&stage.registry.endpoints()).expect("a client");
    // The crate does not read gRPC-web bodies.
    let cases = Vec::from_iter(
        CASES
            .iter()
            .filter(|case| has_edge || case.name != "grpc-web"),
    );
    let mut instances = Vec::new();
    for case in &cases {
        for group in ["v1", "v1", "v1", "v2", "v2", "v2"] {
            instances.push(runtime.block_on(scripted::instance(&client, case.name, group)));
        }
    }
    let edge = has_edge.then(|| Edge::start_with(&stage.ground(installs), "edge", &[]));
    let (caller, mut rollouts) = (Caller::new(&client, edge.as_ref()), JoinSet::new());
    for case in cases {
        stage
            .registry
            .print(&[&["rollout", "start", case.name, "v2"], &PLAN[..]].concat());
        let (calls, operator) = (
            tokio::spawn(call(case, caller.clone())),
            stage.console.operator.clone(),
        );
        rollouts.spawn(async move {
            let rollout = end(&operator, case).await;
            calls.abort();
            (case, rollout)
        });
    }
    let mut wrong = Vec::new();
    for (case, rollout) in runtime.block_on(rollouts.join_all()) {
        let (state, message) = (rollout.state(), &rollout.message);
        println!("  {}: {state:?}: {message}", case.name);
        let is_right = match case.verdict {
            Verdict::Shipped => state == RolloutState::Done,
            Verdict::Stopped(text) => state != RolloutState::Done && message.contains(text),
            Verdict::RolledBack(text) => {
                state == RolloutState::RolledBack && message.contains(text)
            }
        };
        wrong.extend((!is_right).then_some(case.name));
    }
    assert!(wrong.is_empty(), "{wrong:?}");
}

/// A short bake needs more calls in a second, most of all for a rare fault.
async fn call(case: &Case, caller: Caller) {
    let per_second = match case.verdict {
        Verdict::Shipped => 30.0 + 40.0 * case.part,
        _ => (1.5 / case.part).clamp(25.0, 220.0),
    };
    let (mut random, mut calls) = (SmallRng::seed_from_u64(1), JoinSet::new());
    let mut ticks = interval(Duration::from_secs_f64(1.0 / per_second));
    let permits = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    loop {
        ticks.tick().await;
        while calls.try_join_next().is_some() {}
        let mut call = case.call(&mut random);
        if matches!(case.verdict, Verdict::Stopped("latency")) {
            for answer in &mut call.answers {
                answer.latency = (answer.latency * LATENCY_SCALE).min(LATENCY_MAX);
            }
        }
        let mut request = caller.request(case.name, &format!("/m{}", call.method), call.answers);
        if let Some(bucket) = call.bucket {
            request = request.header("trimtab-bucket", bucket);
        }
        let patience = Duration::from_secs(if call.is_cancelled { 1 } else { 600 });
        let permit = Arc::clone(&permits)
            .acquire_owned()
            .await
            .ok()
            .filter(|_| call.answers[0].fault.is_none());
        let sent = caller.clone().send(request, patience);
        calls.spawn(async move {
            sent.await;
            drop(permit);
        });
    }
}

async fn end(operator: &AdminClient, case: &Case) -> Rollout {
    let service = case.name;
    let mut ticks = interval(Duration::from_secs(2));
    for _ in 0..100 {
        ticks.tick().await;
        let rollout = operator
            .describe(service)
            .await
            .expect("described")
            .rollout
            .expect("a rollout");
        let waits =
            matches!(case.verdict, Verdict::Stopped(text) if rollout.message.contains(text));
        if waits && rollout.step_elapsed() > Some(OVERDUE)
            || !matches!(
                rollout.state(),
                RolloutState::Starting | RolloutState::Progressing
            )
        {
            return rollout;
        }
    }
    panic!("the rollout of {service} has no verdict");
}
