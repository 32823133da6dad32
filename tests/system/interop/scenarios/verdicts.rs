//! Tests that rollouts act on each client's load reports.
//!
//! The bad release fails every request, so a busy machine can delay the verdict but not change it.
//! Subtler cases belong in server/rollout/tests/rollout, which uses simulated time.

use std::path::Path;
use std::time::Duration;

use trimtab_proto::v1::{Rollout, RolloutCause, RolloutState};
use trimtab_tests::eventually::wait_at_most;

use crate::callers::Kind;
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::instances::SERVICE;

/// Ignores the timing and resource signals, which depend on machine load.
const IGNORED: &str = "--ignore=latency,in-flight,service,cpu,resource-growth";

/// A generous timeout that only a failing test reaches.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn with_client_crate(installs: &Installs, directory: &Path) {
    run(Kind::Crate, installs, directory);
}

pub(crate) fn through_envoy(installs: &Installs, directory: &Path) {
    run(Kind::Envoy, installs, directory);
}

pub(crate) fn from_grpcio(installs: &Installs, directory: &Path) {
    run(Kind::Grpcio, installs, directory);
}

pub(crate) fn empty_field(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    fixture.add("v1", "v1-1");
    fixture
        .instances
        .start(&fixture.admin, "v2", "v2-1", &["--no-title", "100%"]);
    fixture.call(&[Kind::Crate], installs);
    let Rollout { state, message, .. } = roll_out(&fixture, "1h");
    assert_eq!(state, i32::from(RolloutState::RolledBack), "{message}");
    let expected = "v2 is missing protobuf field 1 in `";
    assert!(message.contains(expected), "{message}");
    let rates = "GetItem` responses: 100% are affected, against 0% for v1";
    assert!(message.contains(rates), "{message}");
}

fn run(kind: Kind, installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    fixture.add("v1", "v1-1");
    let fails = ["--fail", "100%"];
    fixture
        .instances
        .start(&fixture.admin, "v2", "v2-1", &fails);
    fixture.call(&[kind], installs);
    assert_rolled_back(&fixture);
}

/// Rolls out v2, asserts that it's rolled back for its error rate and returns the message.
pub(super) fn assert_rolled_back(fixture: &Fixture) -> String {
    // Use a bake long enough that the rollout can't complete.
    let rollout = roll_out(fixture, "1h");
    assert_eq!(
        (rollout.state(), rollout.cause()),
        (RolloutState::RolledBack, RolloutCause::Analysis),
        "{rollout:?}"
    );
    // The deciding signal is listed first.
    let worse = rollout.targets[0]
        .analysis
        .iter()
        .flat_map(|analysis| &analysis.signals)
        .next();
    assert!(
        worse.is_some_and(|signal| signal.name == "error-rate"),
        "{rollout:?}"
    );
    rollout.message
}

/// Runs a one-step rollout of v2 until it completes or is rolled back. Keeps waiting if it's held,
/// since a busy machine may be slow to generate enough traffic.
pub(super) fn roll_out(fixture: &Fixture, bake: &str) -> Rollout {
    let start = ["rollout", "start", SERVICE, "v2"];
    let plan = ["--steps=50%", "--step-time=2s", "--bake", bake, IGNORED];
    fixture.registry.stdout(&[&start[..], &plan].concat());
    let ended = wait_at_most(VERDICT_TIMEOUT, || {
        let rollout = fixture.admin.status()?.rollout?;
        let state = rollout.state();
        matches!(state, RolloutState::Completed | RolloutState::RolledBack).then_some(rollout)
    });
    let screen = || fixture.registry.stdout(&["rollout", "status", SERVICE]);
    ended.unwrap_or_else(|| panic!("the rollout has no verdict:\n{}", screen()))
}
