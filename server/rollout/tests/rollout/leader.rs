//! Tests for rollouts during leader changes, replica restarts and missed polls.

use std::time::Duration;

use trimtab_registry::command::{Change, Command, Teardown, TeardownTarget};
use trimtab_registry::rollout::{Action, Plan, State};

use crate::world::{HEALTHY, Release, World, with_latency};

/// Returns the number of canary requests analyzed in the current step.
fn analyzed_requests(world: &World) -> u64 {
    let checkpoint = world.controller.checkpoint(world.log.rollout().id).unwrap();
    checkpoint.services[0]
        .analysis
        .as_ref()
        .unwrap()
        .canary_requests
}

fn baking_world() -> World {
    let mut world = World::new(Plan::default());
    world.run_until(|world| world.stage() == "progressing at 5000");
    world
}

#[test]
fn new_leader_loses_at_most_a_minute_of_the_bake() {
    let mut world = baking_world();
    world.run(290);
    world.elect();
    let time = 290 + world.run_to_next_stage();
    assert!((600..=662).contains(&time), "{time}");
}

#[test]
fn new_leader_refills_the_latency_window_before_the_step_passes() {
    let mut world = baking_world();
    world.run(590);
    world.elect();
    assert_eq!(world.run_to_next_stage(), 301);
}

#[test]
fn new_leader_keeps_the_evidence_and_the_hold() {
    let canary = Release {
        error_rate: 0.06,
        ..HEALTHY
    };
    let failing_world = || World {
        canary,
        ..World::new(Plan::default())
    };
    let is_rolled_back = |world: &World| world.log.rollout().state() == State::RolledBack;
    let uninterrupted = failing_world().run_until(is_rolled_back);

    // Gathering the evidence from scratch would take at least four 5-second intervals.
    let mut world = failing_world();
    world.run(uninterrupted - 1);
    world.elect();
    let remaining = world.run_until(is_rolled_back);
    assert!(remaining < 20, "{remaining} s");

    let mut world = World {
        canary: with_latency(30.0),
        ..World::new(Plan {
            report_only: true,
            ..Plan::default()
        })
    };
    assert_eq!(world.run_to_verdict(), "held at 5000");
    world.elect();
    for _ in 0..300 {
        world.run(1);
        assert_eq!(world.stage(), "held at 5000");
    }
}

#[test]
fn requests_count_once_when_a_replica_restarts_or_misses_a_poll() {
    let mut world = baking_world();
    world.run(51);
    assert_eq!(analyzed_requests(&world), 2_500);
    world.replicas[1].restart();
    world.run(15);
    assert_eq!(analyzed_requests(&world), 3_000);
    world.replicas[1].is_unresponsive = true;
    world.run(5);
    world.replicas[1].is_unresponsive = false;
    world.run(10);
    assert_eq!(analyzed_requests(&world), 3_250);
}

#[test]
fn intervals_are_skipped_only_if_the_unresponsive_replica_had_most_callers() {
    for (replica, seconds) in [(0, 41), (1, 66)] {
        let mut world = World::new(Plan::default());
        world.run(20);
        world.replicas[replica].is_unresponsive = true;
        world.run(20);
        world.replicas[replica].is_unresponsive = false;
        assert_eq!(20 + world.run_to_next_stage(), seconds, "{replica}");
    }
}

#[test]
fn teardown_timer_survives_a_leader_change() {
    let mut world = World::new(Plan {
        teardown_after_seconds: Some(600),
        ..Plan::default()
    });
    world.log.update_rollout(Action::PromoteAll);
    world.run(330);
    world.elect();
    let time = 330 + world.run_until(|world| !world.teardowns.is_empty());
    assert!((600..=662).contains(&time), "{time}");
    assert_eq!(world.teardowns, ["v1"]);
    world.log.apply(&Command::Teardown(Teardown {
        service: "s".parse().unwrap(),
        target: TeardownTarget::Group("v1".parse().unwrap()),
        end_streams_after: Duration::ZERO,
        expected: None,
        change: Change::default(),
    }));
    world.run(5);
    assert!(!world.log.rollout().is_open());
}

#[test]
fn teardown_timer_skips_a_build_installed_under_the_old_name() {
    let mut world = World::new(Plan {
        teardown_after_seconds: Some(60),
        ..Plan::default()
    });
    world.log.update_rollout(Action::PromoteAll);
    world.log.register("s", "v1", 0);

    world.run_until(|world| !world.teardowns.is_empty() || !world.log.rollout().is_open());
    assert!(world.teardowns.is_empty());
    world.assert_message_contains("SKIPPED s v1");
}

#[test]
fn step_waits_for_polling_callers() {
    let mut world = baking_world();
    let service = world.log.rollout().canaries[0].service.clone();
    world
        .controller
        .await_callers(&world.log.registry, &[service]);
    world.run(90);
    world.assert_status_contains("Polling callers");
    world.controller.await_callers(&world.log.registry, &[]);
    assert!((595..=605).contains(&world.run_to_next_stage()));
}
