//! Tests of `trimtab-kubernetes` against a real kube-apiserver and a real registry.
//!
//! There is no kubelet: the scenarios write the status of each Pod. The sync has the rights that
//! the chart gives it. `deploy/kubernetes/tests/install` installs the programs.
//!
//! `cargo full --test apiserver [NAME]` runs the scenarios whose names contain NAME.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test fails by panicking, and tells how it went"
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
    argo::rollout_is_judged_once_for_each_pause,
    registration::instance_follows_the_life_of_its_pod,
    registration::invalid_and_refused_pods_get_one_event_and_others_sync,
    registration::pod_with_extreme_fields_stops_nothing,
    registration::rights_to_watch_are_enough_to_register,
    failures::restart_makes_no_revision_and_removes_pods_deleted_meanwhile,
    failures::standby_replaces_a_killed_and_a_frozen_sync,
    failures::gate_waits_for_a_quorum_of_the_registry,
    failures::apiserver_that_is_away_or_hangs_removes_nothing,
    failures::revoked_rights_stop_only_their_namespace,
    misconfiguration::shorter_list_of_namespaces_removes_nothing,
    misconfiguration::wrong_annotation_keeps_the_last_settings,
    misconfiguration::service_of_two_groups_and_rolling_update_are_named,
    misconfiguration::torn_down_group_returns_and_crash_loop_is_named,
    failures::dark_group_stays_dark_in_an_empty_registry,
];

fn main() -> ExitCode {
    let arguments = Arguments::from_args();
    if std::env::var_os("NEXTEST").is_none() {
        return run(arguments).exit_code();
    }
    // nextest starts a process for each test. The scenarios share one apiserver, because its start
    // takes longer than most of them. So for nextest they are one test.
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
    // The first scenario starts it, so `--list` needs no programs.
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
