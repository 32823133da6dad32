//! Tests for moving traffic back quickly when a release fails after it has shipped.

use trimtab_proto::v1::SignalVerdict;
use trimtab_registry::rollout::{IgnoreRule, LimitKind, Plan, SignalThreshold};

use crate::step_back::{shipped, steps_back};
use crate::world::{HEALTHY, Release, World, failing, with_latency};

fn shipped_with(plan: Plan, canary: Release) -> World {
    let mut world = World::with_history(3, HEALTHY);
    world.canary = canary;
    world.log.start(plan);
    world.run_until(|world| world.stage().starts_with("completed"));
    world.run(240);
    world
}

/// Fails 60% of both releases' requests for `seconds`.
fn run_outage(world: &mut World, seconds: u32) {
    world.shared_failures = |_| 0.6;
    world.run(seconds);
    world.shared_failures = |_| 0.0;
}

#[test]
fn failing_release_says_what_happens_next() {
    let mut world = shipped();
    world.canary = failing(1.0);
    world.run(10);
    world.assert_status_contains("will step back to 90% within about 60 s if this continues");

    world.run_to("progressing at 100");
    world.run(30);
    world.assert_status_contains("will be rolled back if canary analysis confirms");
}

#[test]
fn blocked_step_back_says_that_the_old_release_is_untested() {
    let mut world = shipped();
    (world.canary, world.control) = (failing(0.5), failing(1.0));
    world.run(300);
    world.assert_status_contains("If you've fixed it, roll back manually");
}

#[test]
fn failing_release_stays_at_the_first_step_across_leader_changes() {
    let mut world = shipped();
    world.requests_per_second = 8.0;
    world.canary = failing(0.5);
    world.run_to("progressing at 100");

    for _ in 0..15 {
        world.run(70);
        world.elect();
        assert!(world.stage().ends_with(" at 100"), "{}", world.stage());
    }
}

#[test]
fn count_signals_do_not_pass_while_a_failing_release_awaits_its_verdict() {
    let mut world = shipped();
    world.requests_per_second = 8.0;
    world.canary = failing(0.5);
    world.run_to("progressing at 100");

    world.run(10);
    while let Some(checkpoint) = world.controller.checkpoint(world.log.rollout().id) {
        let signals = &checkpoint.services[0].analysis.as_ref().unwrap().signals;
        for name in ["error-rate", "success-rate"] {
            let signal = signals.iter().find(|signal| signal.name == name).unwrap();
            assert_ne!(signal.verdict(), SignalVerdict::Pass, "{signal:?}");
        }
        world.run(5);
    }
}

#[test]
fn release_that_recovers_climbs_back_one_rung_at_a_time() {
    let mut world = shipped();
    world.canary = failing(1.0);
    world.run_to("progressing at 100");
    world.canary = HEALTHY;

    for stage in [
        "progressing at 5000",
        "progressing at 9000",
        "completed at 10000",
    ] {
        world.run_to_next_stage();
        assert_eq!(world.stage(), stage);
    }
}

#[test]
fn short_outages_only_hold_a_rollout_after_six_steps_back() {
    let mut world = shipped();
    for outage in 1..=6 {
        assert_eq!(
            world.stage(),
            "completed at 10000",
            "before outage {outage}"
        );
        (world.canary, world.control) = (failing(1.0), failing(1.0));
        world.run(30);
        (world.canary, world.control) = (HEALTHY, HEALTHY);
        world.run(330);
    }
    assert_eq!(world.stage(), "held at 9000");
}

#[test]
fn two_short_outages_and_a_long_one_do_not_hold_a_rollout() {
    let mut world = shipped();
    for seconds in [20, 20, 90] {
        run_outage(&mut world, seconds);
        world.run(400);
    }
    assert_eq!(world.run_to_verdict(), "completed at 10000");
}

#[test]
fn traffic_does_not_keep_moving_to_a_control_that_looks_worse() {
    for (canary, control) in [
        (failing(0.1), failing(0.2)),
        (failing(0.3), failing(0.42)),
        (with_latency(100.0), with_latency(250.0)),
    ] {
        let mut world = shipped();
        (world.canary, world.control) = (canary, control);
        world.run(1_200);
        assert!(!steps_back(&world).contains(&100), "{control:?}");
    }
}

#[test]
fn failing_canary_does_not_send_another_service_to_a_dead_control() {
    let mut world = World::with_services(&["s", "t"], Plan::default());
    world.run_to("completed at 10000");
    (world.canary, world.other_control) = (failing(1.0), failing(1.0));
    world.run(600);
    assert_eq!(steps_back(&world), [9_000]);
}

#[test]
fn control_that_was_only_cold_is_tried_again_in_the_next_incident() {
    let mut world = shipped();
    world.control = with_latency(100.0);
    run_outage(&mut world, 20);
    world.run_to("completed at 10000");
    world.control = HEALTHY;
    world.run(300);

    world.canary = failing(1.0);
    world.run(40);
    assert_eq!(world.stage(), "progressing at 100");
}

#[test]
fn tolerated_client_errors_do_not_count_against_a_release_after_an_outage() {
    let ignored = Plan {
        ignore: vec![IgnoreRule::new("success-rate")],
        ..Plan::default()
    };
    let raised = Plan {
        thresholds: vec![
            SignalThreshold::new("success-rate", LimitKind::MarginPercent, 50.0).unwrap(),
        ],
        ..Plan::default()
    };
    let not_found = Release {
        client_errors: 0.35,
        ..HEALTHY
    };

    for plan in [ignored, raised] {
        let mut world = shipped_with(plan, not_found);
        run_outage(&mut world, 20);
        world.run(600);
        assert_eq!(world.stage(), "completed at 10000");
        assert_eq!(steps_back(&world), [9_000]);
    }
}

#[test]
fn short_outage_does_not_move_most_traffic_to_an_idle_control() {
    let plan = Plan {
        steps: vec![500],
        ..Plan::default()
    };
    let mut world = shipped_with(plan, HEALTHY);
    run_outage(&mut world, 20);
    world.run(120);
    assert!(steps_back(&world).is_empty());
}

#[test]
fn long_steps_are_not_repeated_in_full() {
    let plan = Plan {
        step_seconds: 900,
        bake_seconds: 900,
        steps: vec![5_000, 9_000],
        ..Plan::default()
    };
    let mut world = shipped_with(plan, HEALTHY);
    run_outage(&mut world, 20);
    assert_eq!(world.stage(), "progressing at 9000");

    world.run(660);
    assert_eq!(world.stage(), "completed at 10000");
}

#[test]
fn monitoring_continues_after_a_return_at_the_end_of_the_hour() {
    let mut world = shipped();
    world.run(3_150);
    world.shared_failures = |share| if share > 0.95 { 0.8 } else { 0.0 };
    world.run(1_800);
    assert_eq!(world.stage(), "held at 9000");
}
