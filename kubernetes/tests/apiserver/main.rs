//! Tests `trimtab-kubernetes` against a real kube-apiserver and registry.
//!
//! There's no kubelet, so scenarios write Pod statuses themselves. The sync controller runs with
//! the chart's RBAC permissions. `deploy/kubernetes/tests/install` installs the required binaries.
//!
//! `cargo full --test apiserver [NAME]` runs the scenarios whose names contain NAME.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "tests fail by panicking and print their progress"
)]

mod argo;
mod control_plane;
mod failures;
mod fixture;
mod link;
mod misconfiguration;
mod pods;
mod registration;

use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, LazyLock};

use futures_util::future::LocalBoxFuture;
use libtest_mimic::{Arguments, Conclusion, Trial};
use tokio::runtime::Runtime;

use crate::control_plane::ControlPlane;

type Scenario = for<'a> fn(&'a ControlPlane) -> LocalBoxFuture<'a, ()>;

macro_rules! scenarios {
    ($($module:ident::$name:ident,)*) => {
        &[$((stringify!($name), |plane| Box::pin($module::$name(plane))),)*]
    };
}

const SCENARIOS: &[(&str, Scenario)] = scenarios![
    argo::each_argo_pause_starts_one_rollout,
    registration::instance_tracks_pod_lifecycle,
    registration::rejected_pods_get_one_event_and_do_not_block_others,
    registration::extreme_pod_fields_do_not_break_sync,
    registration::watch_permission_is_enough_to_register,
    failures::restart_applies_only_missed_changes,
    failures::standby_replaces_killed_or_frozen_controller,
    failures::readiness_gate_waits_for_quorum,
    failures::instances_survive_apiserver_outage,
    failures::revoked_permissions_affect_only_their_namespace,
    misconfiguration::unwatched_namespace_keeps_its_instances,
    misconfiguration::invalid_annotation_keeps_previous_settings,
    misconfiguration::weight_bypass_and_rolling_update_are_reported,
    misconfiguration::teardown_can_be_undone_and_crash_loop_is_reported,
    failures::dark_group_stays_dark_in_an_empty_registry,
];

fn main() -> ExitCode {
    let arguments = Arguments::from_args();
    if std::env::var_os("NEXTEST").is_none() {
        return run(arguments).exit_code();
    }
    // The API server takes longer to start than most scenarios take to run, so they share one.
    // nextest uses a process per test, which means presenting them to it as a single test.
    let all = Trial::test("all_scenarios", || {
        match run(Arguments::default()).num_failed {
            0 => Ok(()),
            failed => Err(format!("{failed} scenarios failed").into()),
        }
    });
    libtest_mimic::run(&arguments, vec![all]).exit_code()
}

fn run(mut arguments: Arguments) -> Conclusion {
    arguments.test_threads.get_or_insert(SCENARIOS.len());
    // Start lazily so that `--list` works without the Kubernetes binaries.
    let plane = Arc::new(LazyLock::new(|| {
        let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("apiserver");
        println!("logs are in {}", directory.display());
        ControlPlane::start(&directory)
    }));
    let trials = SCENARIOS.iter().map(|&(name, scenario)| {
        let plane = Arc::clone(&plane);
        Trial::test(name, move || {
            Runtime::new()?.block_on(scenario(&plane));
            Ok(())
        })
    });
    libtest_mimic::run(&arguments, trials.collect())
}
