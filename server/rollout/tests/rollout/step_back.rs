//! Tests for stepping back when the whole service degrades, including after the release has
//! shipped.

use trimtab_registry::policy::{FallbackPolicy, RoutePolicy};
use trimtab_registry::rollout::{Action, IfHeld, NotificationKind, Plan};
use trimtab_rollout::finding::{Control, Finding, Service};
use trimtab_rollout::reason::Clause;
use trimtab_rollout::{monitors_service, stored_checkpoint};

use crate::findings::{clause, finding};
use crate::world::{HEALTHY, Release, World, failing, with_latency};

fn with_shared_database() -> World {
    World {
        shared_failures: |share| if share > 0.3 { share / 10.0 } else { 0.0 },
        ..World::small(3, HEALTHY)
    }
}

pub(crate) fn shipped() -> World {
    let mut world = World::small(3, HEALTHY);
    world.run(1_200);
    assert_eq!(world.stage(), "completed at 10000");
    world
}

/// Returns the target share of each step back so far.
pub(crate) fn steps_back(world: &World) -> Vec<u32> {
    let all = world.log.rollout().notifications.clone().into_iter();
    all.filter(|change| change.kind == NotificationKind::SteppedBack)
        .map(|change| change.share)
        .collect()
}

#[test]
fn shared_database_overload_holds_the_rollout_across_leader_changes() {
    let mut world = with_shared_database();
    for _ in 0..18 {
        world.run(100);
        world.elect();
    }
    assert_eq!(
        (world.stage(), steps_back(&world)),
        ("held at 100".into(), vec![100; 3])
    );
    world.assert_message_contains("with v2 at 50%, the overall error rate of s was 5.");

    // Once an operator promotes the rollout, it no longer steps back.
    world.log.update_rollout(Action::Promote);
    assert_eq!(world.run_to_verdict(), "completed at 10000");
    world.assert_message_contains("resource-growth, service");
}

#[test]
fn step_restarts_even_if_the_leader_missed_the_step_back() {
    for has_new_leader in [false, true] {
        let mut world = World::small(3, HEALTHY);
        world.run_to("progressing at 5000");
        world.run(120);
        world.shared_failures = |_| 0.05;
        world.run_to("progressing at 100");

        // An operator promotes the rollout to its bake before the leader looks at it again.
        world.shared_failures = |_| 0.0;
        for _ in 0..world.log.rollout().plan.bake_step() {
            world.log.update_rollout(Action::Promote);
        }
        assert_eq!(world.stage(), "progressing at 5000");
        if has_new_leader {
            world.elect();
        }

        let seconds = world.run_to_next_stage();
        assert_eq!(world.stage(), "progressing at 9000");
        assert!(seconds >= Plan::default().bake_seconds, "{seconds} s");
    }
}

#[test]
fn rollout_continues_and_notifies_once_if_the_control_breaks() {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 2500");
    world.control = failing(0.1);
    assert_eq!(
        (world.run_to_verdict(), steps_back(&world)),
        ("completed at 10000".into(), vec![])
    );
    world.assert_status_contains("Rolling back may be unsafe: s v1 has a non-success rate of 10.");
    assert_eq!(count(&world, NotificationKind::ControlDegraded), 1);
}

#[test]
fn rollout_is_held_if_one_service_has_a_bad_control_and_another_a_bad_canary() {
    let mut world = World::with_services(&["s", "t"], Plan::default());
    world.run_to("progressing at 5000");
    world.control = failing(1.0);
    world.run(10);
    for _ in 0..20 {
        (0..10).for_each(|number| world.log.register("t", "v2", number));
        world.run(10);
    }
    assert_eq!(world.stage(), "held at 5000");
    world.assert_reason(clause!(Clause::RollbackBlocked(why)
        if matches!(&why[..], [Clause::Found(service, findings)]
            if service.as_str() == "s"
                && matches!(findings[..], [Finding::Control(Control::Unsuccessful(_))]))));
}

#[test]
fn worsening_canary_during_a_step_back_is_not_blamed_on_the_control() {
    let mut world = shipped();
    world.canary = failing(0.05);
    world.run_to("progressing at 9000");

    world.canary = failing(0.4);
    world.run(600);

    assert_eq!(count(&world, NotificationKind::ControlDegraded), 0);
    assert!(
        world.stage().starts_with("rolled"),
        "{}: {}",
        world.stage(),
        world.message()
    );
}

/// Makes both releases behave like `burst` for the first 20 s of every minute.
fn run_with_bursts(world: &mut World, burst: Release, minutes: u32) {
    for (release, seconds) in (0..minutes).flat_map(|_| [(burst, 20), (HEALTHY, 40)]) {
        (world.canary, world.control) = (release, release);
        world.run(seconds);
    }
}

fn count(world: &World, kind: NotificationKind) -> usize {
    let all = world.log.rollout().notifications.clone().into_iter();
    all.filter(|change| change.kind == kind).count()
}

#[test]
fn recurring_bursts_cause_a_step_back_and_a_single_hold() {
    for burst in [failing(0.5), with_latency(600.0)] {
        let mut world = shipped();
        run_with_bursts(&mut world, burst, 60);
        assert_eq!(
            (world.stage(), count(&world, NotificationKind::Held)),
            ("held at 100".into(), 1)
        );
        world.assert_reason(finding!(Finding::Service(
            Service::WorseThanBaseline { .. }
        )));
    }
}

#[test]
fn shipped_release_is_rolled_back_for_client_errors_or_a_crash_loop() {
    let faults: [fn(&mut World, usize); 3] = [
        |world, _| world.canary.client_errors = 1.0,
        |world, _| world.canary.client_errors = 0.3,
        |world, number| {
            world.log.remove(&format!("v2-{number}"), Some(1));
            world.log.register("s", "v2", number);
        },
    ];
    for fault in faults {
        let mut world = shipped();
        for round in 0..60 {
            fault(&mut world, round % 3);
            world.run(10);
        }
        assert_eq!(world.stage(), "rolled back at 100");
    }
}

#[test]
fn shipped_release_that_cannot_step_back_is_reported_once() {
    let plan = Plan {
        report_only: true,
        teardown_after_seconds: Some(600),
        ..Plan::default()
    };
    let mut world = World::new(plan);
    world.run_to("completed at 10000");
    world.canary = failing(0.03);
    world.run_until(|world| {
        assert!(world.teardowns.is_empty());
        !world.log.rollout().is_open()
    });
    assert_eq!(count(&world, NotificationKind::Held), 1);
    world.assert_reason(clause!(Clause::StepBackBlocked(_)));
}

#[test]
fn failing_paused_canary_notifies_once_with_report_only() {
    let mut world = World::new(Plan {
        report_only: true,
        ..Plan::default()
    });
    world.run(30);
    world.log.update_rollout(Action::Pause);
    world.canary = failing(1.0);
    world.run(600);
    let kinds = [NotificationKind::Paused, NotificationKind::CanaryDegraded];
    assert_eq!(kinds.map(|kind| count(&world, kind)), [1, 1]);
}

#[test]
fn initial_outage_does_not_hide_a_bad_release() {
    let mut world = World::small(3, failing(0.4));
    world.canary = failing(0.44);
    world.run(150);
    (world.canary, world.control) = (failing(0.04), HEALTHY);
    let seconds = world.run_until(|world| world.stage().starts_with("rolled back"));
    assert!(seconds < 240, "{seconds}");

    let mut world = World::small(3, failing(0.4));
    world.control = HEALTHY;
    world.run_to("completed at 10000");
    world.run(200);
    world.canary = failing(0.1);
    world.run_to("rolled back at 100");
}

#[test]
fn single_outage_only_delays_the_rollout() {
    for outage in [failing(0.2), with_latency(200.0)] {
        let mut world = shipped();
        (world.canary, world.control) = (outage, outage);
        world.run(150);
        (world.canary, world.control) = (HEALTHY, HEALTHY);
        assert_eq!(
            (world.run_to_verdict(), steps_back(&world)),
            ("completed at 10000".into(), vec![9_000, 5_000])
        );
    }
}

#[test]
fn release_that_fails_from_minute_20_is_rolled_back() {
    let mut world = shipped();
    world.elect();
    world.canary = failing(0.3);
    let seconds = world.run_until(|world| world.stage().starts_with("rolled back"));
    assert!(seconds < 270, "{seconds}");
    assert_eq!(
        world
            .log
            .registry
            .canary_weight(&world.log.rollout().canaries[0]),
        0
    );
}

#[test]
fn shipped_release_returns_to_full_traffic_if_the_control_is_worse() {
    let not_found = Release {
        client_errors: 1.0,
        ..HEALTHY
    };
    for (canary, control, reason) in [
        (
            failing(0.05),
            failing(1.0),
            "s v1 has a non-success rate of 100.0%",
        ),
        (
            failing(0.2),
            not_found,
            "s v1 has a non-success rate of 100.0%",
        ),
        (
            with_latency(100.0),
            with_latency(1_000.0),
            "s v1 has a mean latency",
        ),
    ] {
        let mut world = shipped();
        (world.canary, world.control) = (canary, control);
        world.run(600);
        assert_eq!(
            (world.stage(), steps_back(&world)),
            ("completed at 10000".into(), vec![9_000])
        );
        let notifications = world.log.rollout().notifications.clone().into_iter();
        let warnings =
            notifications.filter(|change| change.kind == NotificationKind::ControlDegraded);
        let warnings = Vec::from_iter(warnings.map(|change| change.message));
        assert!(
            warnings.len() == 1 && warnings[0].contains(reason),
            "{warnings:?}"
        );
    }
}

#[test]
fn monitoring_ends_after_an_hour_on_promotion_or_if_stepping_back_is_impossible() {
    let setups: [fn(&mut World); 4] = [
        |world| world.run(3_600),
        |world| world.log.update_rollout(Action::PromoteAll),
        |world| world.log.empty("v1"),
        |world| {
            world.log.set_policy(RoutePolicy {
                fallback: FallbackPolicy::None,
                ..RoutePolicy::default()
            })
        },
    ];
    for setup in setups {
        let mut world = shipped();
        setup(&mut world);
        world.canary = failing(0.3);
        world.run(300);
        assert!(steps_back(&world).is_empty() && !world.log.rollout().is_open());
    }
}

#[test]
fn rollout_is_held_if_the_control_is_too_small_for_a_step_back() {
    let mut world = with_shared_database();
    world.run_to("progressing at 5000");
    world.log.remove("v1-0", None);
    assert_eq!(world.run_to_verdict(), "held at 5000");
    world.assert_reason(clause!(Clause::StepBackBlocked(why)
        if matches!(&why[..], [Clause::Text(rejection)]
            if rejection.starts_with("s v1 is not ready"))));
}

#[test]
fn monitoring_after_shipping_requires_a_baseline() {
    let is_promised = |world: &World| monitors_service(&stored_checkpoint(&world.log.rollout()));
    assert!(is_promised(&shipped()));

    let mut world = World {
        requests_per_second: 0.06,
        ..World::new(Plan::default())
    };
    world.run_to("completed at 10000");
    assert!(!is_promised(&world));
}

#[test]
fn hotfix_ships_during_an_outage() {
    let mut world = World::small(3, failing(0.3));
    assert_eq!(
        (world.run_to_verdict(), steps_back(&world)),
        ("completed at 10000".into(), vec![])
    );
}

#[test]
fn teardown_waits_while_the_service_gets_worse() {
    let mut world = World::new(Plan {
        teardown_after_seconds: Some(300),
        ..Plan::default()
    });
    world.run_to("completed at 10000");
    world.run(280);
    world.canary = failing(0.3);
    world.run_until(|world| {
        assert!(world.teardowns.is_empty());
        world.stage().starts_with("rolled back")
    });
}

#[test]
fn outages_do_not_extend_monitoring_after_shipping() {
    let mut world = shipped();
    for _ in 0..3 {
        (world.canary, world.control) = (failing(1.0), failing(1.0));
        world.run(100);
        (world.canary, world.control) = (HEALTHY, HEALTHY);
        world.run(1_400);
    }
    assert_eq!(steps_back(&world), [9_000; 3]);
    assert!(!world.log.rollout().is_open());
}

#[test]
fn if_held_rollback_does_not_overload_an_undersized_control() {
    let mut world = World::new(Plan {
        if_held: IfHeld::RollBack,
        ..Plan::default()
    });
    (0..5).for_each(|number| world.log.remove(&format!("v1-{number}"), None));
    assert_eq!(world.run_to_verdict(), "held at 2500");
    world.assert_message_contains("would be unable to handle a rollback");
}

#[test]
fn bake_verdict_survives_a_step_back_from_90_percent() {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 9000");
    world.shared_failures = |_| 0.05;
    world.run_to("progressing at 5000");

    world.shared_failures = |_| 0.0;
    assert_eq!(world.run_to_verdict(), "completed at 10000");
    assert!(
        stored_checkpoint(&world.log.rollout()).services[0]
            .bake
            .is_some()
    );
}
