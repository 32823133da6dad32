//! A rollout steps back while the whole service is worse, also after it has shipped.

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

fn shipped() -> World {
    let mut world = World::small(3, HEALTHY);
    world.run(1_200);
    assert_eq!(world.stage(), "done at 9000");
    world
}

/// The shares to which the rollout has stepped back.
fn steps_back(world: &World) -> Vec<u32> {
    let all = world.log.rollout().notifications.clone().into_iter();
    all.filter(|change| change.kind == NotificationKind::SteppedBack)
        .map(|change| change.share)
        .collect()
}

#[test]
fn release_that_overloads_a_shared_database_is_held_at_its_first_step_whichever_replica_leads() {
    let mut world = with_shared_database();
    for _ in 0..18 {
        world.run(100);
        world.elect();
    }
    assert_eq!(
        (world.stage(), steps_back(&world)),
        ("held at 100".into(), vec![100; 3])
    );
    world.assert_message_contains("with v2 at 50%, the failure rate of all calls to s was 5.");

    // An operator's decision stands.
    world.log.update_rollout(Action::Promote);
    assert_eq!(world.run_to_verdict(), "done at 9000");
    world.assert_message_contains("It has no result in service");
}

#[test]
fn step_begins_again_although_the_leader_has_not_seen_the_step_back() {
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
fn release_that_breaks_its_control_goes_on_and_people_are_told_once() {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 2500");
    world.control = failing(0.1);
    assert_eq!(
        (world.run_to_verdict(), steps_back(&world)),
        ("done at 9000".into(), vec![])
    );
    world.assert_message_contains("A rollback may do harm, because s v1 has no success in 10.");
    assert_eq!(count(&world, NotificationKind::ControlDegraded), 1);
}

#[test]
fn worse_control_of_one_service_and_worse_canary_of_another_hold_the_rollout_in_place() {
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
fn fault_of_the_canary_that_grows_during_a_step_back_is_not_blamed_on_the_control() {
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

/// Both releases are like `burst` for a third of each minute.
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
fn bursts_in_each_minute_step_back_and_hold_once() {
    for burst in [failing(0.5), with_latency(600.0)] {
        let mut world = shipped();
        run_with_bursts(&mut world, burst, 60);
        assert_eq!(
            (world.stage(), count(&world, NotificationKind::Held)),
            ("held at 9000".into(), 1)
        );
        world.assert_reason(finding!(Finding::Service(
            Service::WorseThanBaseline { .. }
        )));
    }
}

#[test]
fn shipped_release_is_rolled_back_for_client_errors_or_a_crash_loop() {
    let faults: [fn(&mut World, usize); 2] = [
        |world, _| world.canary.client_errors = 1.0,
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
        assert_eq!(world.stage(), "rolled back at 9000");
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
    world.run_to("done at 9000");
    world.canary = failing(0.03);
    world.run_until(|world| {
        assert!(world.teardowns.is_empty());
        !world.log.rollout().is_open()
    });
    assert_eq!(count(&world, NotificationKind::Held), 1);
    world.assert_reason(clause!(Clause::StepBackBlocked(_)));
}

#[test]
fn paused_canary_that_begins_to_fail_and_may_not_be_rolled_back_is_reported_once() {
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
fn outage_at_the_start_hides_no_bad_release() {
    let mut world = World::small(3, failing(0.4));
    world.canary = failing(0.44);
    world.run(150);
    (world.canary, world.control) = (failing(0.04), HEALTHY);
    let seconds = world.run_until(|world| world.stage().starts_with("rolled back"));
    assert!(seconds < 240, "{seconds}");

    let mut world = World::small(3, failing(0.4));
    world.control = HEALTHY;
    world.run_to("done at 9000");
    world.run(200);
    world.canary = failing(0.1);
    world.run_to("rolled back at 5000");
}

#[test]
fn one_outage_costs_only_time() {
    for outage in [failing(0.2), with_latency(200.0)] {
        let mut world = shipped();
        (world.canary, world.control) = (outage, outage);
        world.run(150);
        (world.canary, world.control) = (HEALTHY, HEALTHY);
        assert_eq!(
            (world.run_to_verdict(), steps_back(&world)),
            ("done at 9000".into(), vec![9_000])
        );
    }
}

#[test]
fn release_that_fails_from_minute_20_is_rolled_back() {
    let mut world = shipped();
    world.elect();
    world.canary = failing(0.3);
    let seconds = world.run_until(|world| world.stage().starts_with("rolled back"));
    // It steps back to 90% and to 50%, and waits a minute for late calls after each move.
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
fn shipped_release_returns_to_all_calls_if_the_old_one_is_worse() {
    let not_found = Release {
        client_errors: 1.0,
        ..HEALTHY
    };
    for (canary, control, reason) in [
        (
            failing(0.05),
            failing(1.0),
            "s v1 has no success in 100.00%",
        ),
        (failing(0.2), not_found, "s v1 has no success in 100.00%"),
        (
            with_latency(100.0),
            with_latency(1_000.0),
            "the mean latency of s v1",
        ),
    ] {
        let mut world = shipped();
        (world.canary, world.control) = (canary, control);
        world.run(600);
        assert_eq!(
            (world.stage(), steps_back(&world)),
            ("done at 9000".into(), vec![9_000])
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
fn shipped_release_stays_after_an_hour_or_a_promotion_and_without_a_control_or_a_fallback() {
    let summaries: [fn(&mut World); 4] = [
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
    for summary in summaries {
        let mut world = shipped();
        summary(&mut world);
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
            if rejection.starts_with("group v1"))));
}

#[test]
fn step_back_after_shipping_is_promised_only_with_a_baseline() {
    let is_promised = |world: &World| monitors_service(&stored_checkpoint(&world.log.rollout()));
    assert!(is_promised(&shipped()));

    let mut world = World {
        requests_per_second: 0.2,
        ..World::new(Plan::default())
    };
    world.run_to("done at 9000");
    assert!(!is_promised(&world));
}

#[test]
fn repair_ships_during_an_outage() {
    let mut world = World::small(3, failing(0.3));
    assert_eq!(
        (world.run_to_verdict(), steps_back(&world)),
        ("done at 9000".into(), vec![])
    );
}

#[test]
fn teardown_waits_while_the_service_gets_worse() {
    let mut world = World::new(Plan {
        teardown_after_seconds: Some(300),
        ..Plan::default()
    });
    world.run_to("done at 9000");
    world.run(280);
    world.canary = failing(0.3);
    world.run_until(|world| {
        assert!(world.teardowns.is_empty());
        world.stage().starts_with("rolled back")
    });
}

#[test]
fn outages_do_not_prolong_the_hour_after_shipping() {
    let mut world = shipped();
    for _ in 0..3 {
        (world.canary, world.control) = (failing(0.2), failing(0.2));
        world.run(100);
        (world.canary, world.control) = (HEALTHY, HEALTHY);
        world.run(1_400);
    }
    assert_eq!(steps_back(&world), [9_000; 3]);
    assert!(!world.log.rollout().is_open());
}

#[test]
fn if_held_rollback_gives_no_calls_to_a_control_that_is_too_small() {
    let mut world = World::new(Plan {
        if_held: IfHeld::RollBack,
        ..Plan::default()
    });
    (0..5).for_each(|number| world.log.remove(&format!("v1-{number}"), None));
    assert_eq!(world.run_to_verdict(), "held at 2500");
    world.assert_message_contains("cannot take all calls back");
}

#[test]
fn verdict_of_the_bake_survives_a_step_back_from_90_percent() {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 9000");
    world.shared_failures = |_| 0.05;
    world.run_to("progressing at 5000");

    world.shared_failures = |_| 0.0;
    assert_eq!(world.run_to_verdict(), "done at 9000");
    assert!(
        stored_checkpoint(&world.log.rollout()).services[0]
            .bake
            .is_some()
    );
}
