//! Tests for how rollouts handle failing dependencies and outbound requests.

use trimtab_load::causes::AlarmSummary;
use trimtab_proto::v1::SignalVerdict;
use trimtab_registry::rollout::{Plan, State};
use trimtab_rollout::finding::{Finding, Mean, Quantity};
use trimtab_rollout::reason::Clause;

use crate::findings::{clause, finding};
use crate::world::{HEALTHY, World, failing};

/// Runs a rollout into its bake, then starts a "db" outage that gives both releases a 70% error
/// rate.
fn in_outage(is_dependency_changed: bool) -> World {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 5000");
    world.run(60);
    if is_dependency_changed {
        world.log.deploy_manually("db");
    }
    world.shared_failures = |_| 0.7;

    let alarm = AlarmSummary {
        since: world.log.now(),
        errors: 140,
        has_own_cause: false,
    };
    world.alarms.insert("db".parse().unwrap(), alarm);
    world
}

fn fail_for(world: &mut World, seconds: u32) {
    for _ in 0..seconds {
        world.report("s/v1", "db", 20, 14);
        world.run(1);
    }
}

#[test]
fn rollout_waits_in_place_for_a_dependency_that_has_changed_and_then_ships() {
    let mut world = in_outage(true);
    fail_for(&mut world, 300);
    assert_eq!(world.stage(), "progressing at 5000");
    world.assert_status_contains("db changed to v2 100%");
    world.assert_status_contains("step back to 1% in about 10 min unless the dependency recovers");
    world.shared_failures = |_| 0.0;
    world.run_to_next_stage();
    assert_eq!(world.stage(), "progressing at 9000", "{}", world.message());
    assert_eq!(world.run_to_verdict(), "completed at 10000");
}

#[test]
fn rollout_waits_for_a_dependency_for_15_minutes_at_most() {
    let mut world = in_outage(true);
    fail_for(&mut world, 14 * 60);
    assert_eq!(world.stage(), "progressing at 5000");
    fail_for(&mut world, 2 * 60);
    assert!(
        world.log.rollout().stepped_back_from().is_some(),
        "{}",
        world.stage()
    );
}

#[test]
fn rollout_steps_back_and_names_a_dependency_that_has_not_changed() {
    let mut world = in_outage(false);
    fail_for(&mut world, 120);
    assert!(
        world.log.rollout().stepped_back_from().is_some(),
        "{}",
        world.stage()
    );
    world.assert_reason(clause!(Clause::Dependency(cause, _) if cause.service.as_str() == "db"));
}

#[test]
fn worse_canary_is_rolled_back_while_a_dependency_fails() {
    let mut world = in_outage(true);
    (world.shared_failures, world.canary) = (|_| 0.2, failing(0.6));
    fail_for(&mut world, 180);
    assert_eq!(world.log.rollout().state(), State::RolledBack);
}

/// Runs a rollout in which the control calls "db" once per request and the canary `factor` times.
///
/// If `should_fail` is set, the canary's requests to "db" fail, but its own callers see no errors.
fn with_outgoing_requests(factor: u64, should_fail: bool, is_verified: bool) -> World {
    let mut world = World::new(Plan::default());
    world.are_callers_verified = is_verified;
    for _ in 0..3_600 {
        if !world.log.rollout().is_live() {
            break;
        }
        let requests = u64::from(world.log.rollout().share()) / 100;
        world.report("s/v1", "db", 100 - requests, 0);
        world.report(
            "s/v2",
            "db",
            factor * requests,
            u64::from(should_fail) * factor * requests,
        );
        world.run(1);
    }
    world
}

#[test]
fn load_reports_feed_the_outbound_requests_signal() {
    for (factor, should_fail, expected) in [
        (10, false, Quantity::PerRequest("requests to db".into())),
        (1, true, Quantity::ErrorRate("requests to db".into())),
    ] {
        let world = with_outgoing_requests(factor, should_fail, true);
        assert_eq!(
            world.log.rollout().state(),
            State::RolledBack,
            "{expected:?}"
        );
        world.assert_reason(finding!(Finding::Mean(Mean::ExceedsThreshold(quantity, _))
            if *quantity == expected));
    }
    let signal = with_outgoing_requests(1, false, true).signal("outbound-requests");
    assert_eq!(signal.verdict(), SignalVerdict::Pass);
}

#[test]
fn unverified_caller_cannot_stop_a_release() {
    assert_eq!(
        with_outgoing_requests(10, true, false)
            .log
            .rollout()
            .state(),
        State::Completed
    );
}
