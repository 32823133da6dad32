//! A rollout acts on the reports of each kind of caller.
//!
//! The bad release fails every call, so a busy machine can only delay its verdict. Harder cases
//! belong to server/rollout/tests/rollout, where time is simulated.

use std::path::Path;
use std::time::Duration;

use trimtab_proto::v1::{Rollout, RolloutCause, RolloutState};
use trimtab_tests::eventually::wait_at_most;

use crate::callers::Kind;
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::instances::SERVICE;

/// These signals compare times or resources, and so would measure the machine.
const IGNORED: &str = "--ignore=latency,in-flight,service,cpu,resource-growth";

/// Only a test that fails waits this long.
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
    let expected = "GetItem` lost the protobuf field number 1: it's missing from 0% of v1's responses and 100% of v2's";
    assert!(message.contains(expected), "{message}");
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

/// Starts a rollout of v2, which must be rolled back for its failed calls. Returns the reason.
pub(super) fn assert_rolled_back(fixture: &Fixture) -> String {
    // No test lasts as long as this bake.
    let rollout = roll_out(fixture, "1h");
    assert_eq!(
        (rollout.state(), rollout.cause()),
        (RolloutState::RolledBack, RolloutCause::Analysis),
        "{rollout:?}"
    );
    // The signal that has decided comes first.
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

/// Runs a rollout of v2 with one step, until it has shipped or is rolled back. A hold is no end:
/// on a busy machine, the bake may have to wait for its calls.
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
