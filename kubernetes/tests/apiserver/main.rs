//! Tests of `trimtab-kubernetes` against a real kube-apiserver and a real registry.
//!
//! There is no kubelet: the scenarios write the status of each Pod. The sync has the rights that
//! the chart gives it. `deploy/kubernetes/tests/install` installs the programs. Without them, this
//! program says that it skips all scenarios. In CI, it fails.
//!
//! `cargo test --workspace --test apiserver [NAME]` runs the scenarios whose names contain NAME.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a test fails by panicking, and tells how it went"
)]

mod control_plane;
mod failures;
mod link;
mod pods;
mod registration;
mod stage;

use std::path::Path;
use std::process::ExitCode;
use std::thread;
use std::time::Instant;

use futures_util::future::LocalBoxFuture;

use crate::control_plane::ControlPlane;

type Scenario = for<'a> fn(&'a ControlPlane) -> LocalBoxFuture<'a, ()>;

macro_rules! scenarios {
    ($($module:ident::$name:ident,)*) => {
        &[$((stringify!($name), |plane| Box::pin($module::$name(plane))),)*]
    };
}

const SCENARIOS: &[(&str, Scenario)] = scenarios![
    registration::instance_follows_the_life_of_its_pod,
    registration::invalid_and_refused_pods_get_one_event_and_others_sync,
    registration::pod_with_extreme_fields_stops_nothing,
    registration::rights_to_watch_are_enough_to_register,
    failures::restart_makes_no_revision_and_removes_pods_deleted_meanwhile,
    failures::standby_replaces_a_killed_and_a_frozen_sync,
    failures::gate_waits_for_a_quorum_of_the_registry,
    failures::apiserver_that_is_away_or_hangs_removes_nothing,
    failures::revoked_rights_remove_nothing,
    failures::dark_group_stays_dark_in_an_empty_registry,
];

fn main() -> ExitCode {
    let (flags, names): (Vec<String>, Vec<String>) = std::env::args()
        .skip(1)
        .partition(|argument| argument.starts_with('-'));
    let has = |flag: &str| flags.iter().any(|given| given == flag);
    let is_meant = |name: &str| names.is_empty() || names.iter().any(|part| name.contains(part));
    let chosen = Vec::from_iter(SCENARIOS.iter().filter(|(name, _)| is_meant(name)));
    if chosen.is_empty() || has("--ignored") {
        return ExitCode::SUCCESS;
    }
    if has("--list") {
        chosen.iter().for_each(|(name, _)| println!("{name}: test"));
        return ExitCode::SUCCESS;
    }
    if let Some(missing) = control_plane::missing_program() {
        eprintln!(
            "NOTICE: {} scenarios with an apiserver SKIPPED: there is no {}; \
             deploy/kubernetes/tests/install installs it",
            chosen.len(),
            missing.display()
        );
        return ExitCode::from(u8::from(std::env::var_os("CI").is_some()));
    }

    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("apiserver");
    let plane = &ControlPlane::start(&directory);
    let failed = thread::scope(|scope| {
        let start = |&&(name, scenario): &&(&'static str, Scenario)| {
            let thread = thread::Builder::new().name(name.to_owned());
            let thread = thread.spawn_scoped(scope, move || run(name, scenario, plane));
            thread.expect("a thread")
        };
        let threads = Vec::from_iter(chosen.iter().map(start));
        let results = threads.into_iter().map(|thread| thread.join());
        results.filter(Result::is_err).count()
    });
    let (passed, logs) = (chosen.len() - failed, directory.display());
    println!("\napiserver: {passed} passed, {failed} failed; logs: {logs}");
    ExitCode::from(u8::from(failed > 0))
}

fn run(name: &str, scenario: Scenario, plane: &ControlPlane) {
    let started = Instant::now();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(scenario(plane));
    println!("{name} ... ok, {:.1?}", started.elapsed());
}
