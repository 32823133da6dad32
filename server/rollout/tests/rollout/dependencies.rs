//! Tests of dependencies: the search for a cause, and what a rollout does with their calls.

use trimtab_registry::rollout::{Plan, State};

use crate::world::{HEALTHY, World, failing};

/// A caller, the service that it calls, and how many of its 10 calls a second fail.
type Edge = (&'static str, &'static str, u64);

/// The sentences about the cause of the failures of `service`. The `changed` services have shipped
/// a release, 20 seconds after each other, and the last one 20 seconds before the failures.
fn cause_of(service: &str, changed: &[&str], edges: &[Edge]) -> Option<String> {
    let mut world = World::new(Plan::default());
    for service in changed {
        world.log.ship_by_hand(service);
        world.log.now_ms += 20_000;
    }
    for _ in 0..15 {
        edges
            .iter()
            .for_each(|(from, to, errors)| world.report(from, to, 10, *errors));
        world.log.now_ms += 1_000;
    }
    let (failing, log) = (world.poll().failing_dependencies(), &world.log);
    let cause = failing.cause_of(&log.registry, &service.parse().unwrap(), 60, log.now_ms);
    cause.map(|cause| cause.to_string())
}

#[track_caller]
fn assert_names(cause: Option<String>, expected: &str) {
    let cause = cause.unwrap();
    assert!(
        cause.starts_with(&format!("The likely cause is {expected},")),
        "{cause}"
    );
}

#[test]
fn cause_is_the_release_at_the_end_of_a_diamond() {
    let diamond = [
        ("web", "cart", 7),
        ("web", "search", 7),
        ("web", "ads", 0),
        ("cart", "db", 7),
        ("search", "db", 7),
    ];
    assert_eq!(
        cause_of("web", &["db", "ads"], &diamond).unwrap(),
        "The likely cause is db, which it calls through cart: 70.0% of these calls fail, and that began 15 s ago. db v2 got all calls 40 s before that"
    );
    assert_eq!(cause_of("db", &["db"], &diamond), None);
}

#[test]
fn release_that_overloads_its_own_dependency_is_the_cause() {
    let chain = [("web", "cart", 7), ("cart", "db", 7)];
    assert_names(cause_of("web", &["cart"], &chain), "cart");
    assert_names(cause_of("web", &[], &chain), "db");
    // The release of db had worked for 100 seconds, and the failures followed that of cart at once.
    assert_names(
        cause_of("web", &["db", "a", "b", "c", "cart"], &chain),
        "cart",
    );
}

#[test]
fn in_a_cycle_only_the_newer_change_is_a_cause() {
    let cycle = [("a", "b", 7), ("b", "a", 7)];
    assert_eq!(cause_of("a", &[], &cycle), None);
    assert_names(cause_of("a", &["a", "b"], &cycle), "b");
    assert_eq!(cause_of("b", &["a", "b"], &cycle), None);
    // From outside, the search ends where it enters the cycle.
    let edges = [("web", "a", 7), cycle[0], cycle[1]];
    assert_names(cause_of("web", &[], &edges), "a");
    assert_names(cause_of("web", &["a", "b"], &edges), "b");
}

#[test]
fn two_faults_at_once_each_have_their_own_symptoms() {
    let edges = [("web", "cart", 7), ("web", "mail", 1), ("jobs", "mail", 9)];
    assert_names(cause_of("web", &["cart", "mail"], &edges), "cart");
    assert_names(cause_of("jobs", &["cart", "mail"], &edges), "mail");
}

#[test]
fn nothing_is_named_without_evidence() {
    assert_eq!(cause_of("web", &["db"], &[("", "db", 9)]), None);
    // These failures are too few to explain those of the service.
    assert_eq!(cause_of("web", &["db"], &[("web", "db", 1)]), None);
    assert_eq!(cause_of("web", &["db"], &[("web", "db", 2)]), None);
}

/// A rollout in its bake, whose two releases then fail 70% of their calls.
fn in_outage(is_dependency_changed: bool) -> World {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 5000");
    world.run(60);
    if is_dependency_changed {
        world.log.ship_by_hand("db");
    }
    world.shared_failures = |_| 0.7;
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
    let waits_for = world
        .controller
        .checkpoint(world.log.rollout().id)
        .unwrap()
        .waits_for
        .unwrap();
    assert!(
        waits_for.message.contains("db v2 got all calls"),
        "{waits_for:?}"
    );
    world.shared_failures = |_| 0.0;
    world.run_to_next_stage();
    assert_eq!(world.stage(), "progressing at 9000", "{}", world.message());
    assert_eq!(world.answer(), "done at 9000");
}

#[test]
fn rollout_waits_for_a_dependency_for_15_minutes_at_most() {
    let mut world = in_outage(true);
    fail_for(&mut world, 14 * 60);
    assert_eq!(world.stage(), "progressing at 5000");
    fail_for(&mut world, 2 * 60);
    assert!(
        world.log.rollout().stepped_back_from.is_some(),
        "{}",
        world.stage()
    );
}

#[test]
fn rollout_steps_back_and_names_a_dependency_that_has_not_changed() {
    let mut world = in_outage(false);
    fail_for(&mut world, 120);
    assert!(
        world.log.rollout().stepped_back_from.is_some(),
        "{}",
        world.stage()
    );
    world.assert_says("The likely cause is db");
}

#[test]
fn worse_canary_is_rolled_back_while_a_dependency_fails() {
    let mut world = in_outage(true);
    (world.shared_failures, world.canary) = (|_| 0.2, failing(0.6));
    fail_for(&mut world, 180);
    assert_eq!(world.log.rollout().state, State::RolledBack);
}

/// Runs a rollout whose control calls "db" once for each call. The canary makes `factor` such
/// calls, and `fails` says whether they fail. It hides that from its own callers.
fn with_outgoing_calls(factor: u64, fails: bool, is_verified: bool) -> World {
    let mut world = World::new(Plan::default());
    world.are_callers_verified = is_verified;
    for _ in 0..3_600 {
        if !world.log.rollout().is_live() {
            break;
        }
        let calls = u64::from(world.log.rollout().share()) / 100;
        world.report("s/v1", "db", 100 - calls, 0);
        world.report(
            "s/v2",
            "db",
            factor * calls,
            u64::from(fails) * factor * calls,
        );
        world.run(1);
    }
    world
}

#[test]
fn reported_calls_of_a_release_feed_the_signal_of_outgoing_calls() {
    for (factor, fails, says) in [
        (10, false, "number of calls to db"),
        (1, true, "rate of failed calls to db"),
    ] {
        let world = with_outgoing_calls(factor, fails, true);
        assert_eq!(world.log.rollout().state, State::RolledBack, "{says}");
        world.assert_says(says);
    }
    with_outgoing_calls(1, false, true).assert_says("outgoing-calls");
}

#[test]
fn caller_that_has_not_proven_its_service_cannot_stop_a_release() {
    assert_eq!(
        with_outgoing_calls(10, true, false).log.rollout().state,
        State::Done
    );
}
