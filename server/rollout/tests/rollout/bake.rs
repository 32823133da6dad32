//! Tests for bakes, which behave like rollouts but never exceed their starting share, and inherit
//! state from earlier bakes.

use trimtab_registry::command::{Change, Target};
use trimtab_registry::policy::{FallbackPolicy, RoutePolicy};
use trimtab_registry::rejection::{DeployRejection, Rejection};
use trimtab_registry::rollout::{
    Action, Cause, IfNoData, IgnoreRule, NotificationKind, Plan, State,
};
use trimtab_registry::route::Weights;
use trimtab_rollout::{Forecast, stored_checkpoint};

use crate::registry::{bake_for, canary, rollback, switch_to};
use crate::world::{HEALTHY, Release, World, failing, with_latency};

fn with_canary(percent: u32, release: Release) -> World {
    let mut world = World {
        canary: release,
        ..World::with_history(4, HEALTHY)
    };
    world.log.shift("s", canary("v2", percent));
    world
}

/// Runs a 10-minute bake until the CLI would exit, and returns its stage.
fn bake(world: &mut World) -> String {
    world.log.start(bake_for(600));
    world.run_to_verdict()
}

#[track_caller]
fn pass_and_switch(world: &mut World) {
    assert_eq!(bake(world), "passed at 2500", "{}", world.message());
    world.log.shift("s", switch_to("v2"));
}

pub(crate) fn switched() -> World {
    let mut world = with_canary(25, HEALTHY);
    pass_and_switch(&mut world);
    world
}

fn restart_registry(world: &mut World) {
    world.history = Default::default();
    world.elect();
}

fn weight(world: &World) -> u32 {
    world
        .log
        .registry
        .canary_weight(&world.log.rollout().canaries[0])
}

fn notifications(world: &World) -> Vec<NotificationKind> {
    let bake = world.log.rollout();
    bake.notifications.iter().map(|sent| sent.kind).collect()
}

fn forecast(world: &World) -> Forecast {
    let log = &world.log;
    Forecast::new(&log.registry, &log.rollout(), &world.history, log.now())
}

#[test]
fn healthy_release_passes_on_time_at_any_share() {
    let mut world = with_canary(1, HEALTHY);
    for percent in [1, 5, 40, 75, 100] {
        world.log.shift("s", canary("v2", percent));
        let began = world.seconds;

        assert_eq!(bake(&mut world), format!("passed at {percent}00"));
        assert!((600..630).contains(&(world.seconds - began)));
        assert_eq!(weight(&world), 100 * percent);
        assert_eq!(
            notifications(&world),
            [NotificationKind::Started, NotificationKind::Passed]
        );
    }
}

#[test]
fn failing_release_is_rolled_back_from_any_share() {
    for (percent, seconds_max) in [(5, 180), (50, 180), (90, 300), (100, 300)] {
        let mut world = with_canary(percent, failing(0.3));
        bake(&mut world);

        assert_eq!(weight(&world), 0, "{}", world.message());
        assert!(
            world.seconds < seconds_max,
            "{percent}%: {} s",
            world.seconds
        );
        assert!(notifications(&world).contains(&NotificationKind::RolledBack));
    }
}

/// Returns a world in which both releases have recently started to fail 30% of requests.
fn in_outage() -> World {
    let mut world = World::with_history(4, HEALTHY);
    (world.control, world.canary) = (failing(0.3), failing(0.3));
    world.record(120);
    world.log.shift("s", canary("v2", 25));
    world
}

#[test]
fn bake_during_an_outage_is_not_analyzed() {
    let mut world = in_outage();
    assert_eq!(bake(&mut world), "not analyzed at 2500");
    assert!(world.message().contains("of requests to s are failing"));

    // The dependency recovers, but the new release keeps failing.
    world.log.shift("s", switch_to("v2"));
    world.control = HEALTHY;
    assert_eq!(bake(&mut world), "not analyzed at 10000");
}

#[test]
fn baseline_from_an_outage_only_allows_a_pass_once_the_service_is_back_to_normal() {
    for (error_rate, stage) in [(0.03, "not analyzed at 10000"), (0.0, "passed at 10000")] {
        let mut world = in_outage();
        world.log.shift("s", switch_to("v2"));
        world.canary = failing(error_rate);
        assert_eq!(bake(&mut world), stage, "{}", world.message());
    }
}

#[test]
fn rollout_during_an_outage_ships_without_a_verdict() {
    let mut world = World::small(3, failing(0.3));
    world.canary = failing(0.3);
    assert_eq!(world.run_to_verdict(), "completed at 10000");
    assert_eq!(world.log.rollout().finding.cause, Cause::NoData);
}

#[test]
fn release_that_is_slow_since_the_switch_is_not_its_own_baseline() {
    let mut world = with_canary(100, with_latency(2_000.0));
    world.record(900);

    assert_eq!(bake(&mut world), "rolled back at 100");
}

#[test]
fn cold_release_gets_time_to_warm_up() {
    for percent in [25, 100] {
        let mut world = with_canary(percent, with_latency(200.0));
        world.log.start(bake_for(600));
        world.run(60);

        world.canary = HEALTHY;
        assert_eq!(world.run_to_verdict(), format!("passed at {percent}00"));
    }
}

#[test]
fn scaled_down_release_gets_no_more_traffic_than_it_can_take() {
    let mut world = switched();
    for id in ["v1-1", "v1-2", "v1-3"] {
        world.log.remove(id, None);
    }
    world.canary = failing(0.15);

    assert_eq!(bake(&mut world), "held at 9000");
    let service = world.log.registry.services().next().unwrap();
    assert!(
        service
            .check_control(&world.log.rollout().canaries[0])
            .is_err()
    );
    world.run(7_200);
    assert_eq!(world.stage(), "held at 9000");

    world.log.register_group("s", "v1");
    world.run_until(|world| weight(world) == 0);
}

#[test]
fn hotfix_ships_while_the_old_release_fails() {
    let mut world = World::with_history(4, failing(0.3));
    world.log.shift("s", canary("v2", 25));

    pass_and_switch(&mut world);
    assert_eq!(bake(&mut world), "passed at 10000");
}

#[test]
fn shared_outage_only_delays_a_healthy_release() {
    for percent in [25, 100] {
        let mut world = with_canary(percent, HEALTHY);
        world.log.start(bake_for(600));
        world.run(120);
        world.shared_failures = |_| 0.2;
        world.run(90);
        assert!(weight(&world) < 100 * percent);

        // A re-run must not undo the step back.
        world.log.shift("s", canary("v2", percent));
        assert!(weight(&world) < 100 * percent);

        world.shared_failures = |_| 0.0;
        assert_eq!(world.run_to_verdict(), format!("passed at {percent}00"));

        world.log.apply(&rollback(None));
        assert_eq!(weight(&world), 0);
    }
}

#[test]
fn baseline_survives_restarts_and_long_canaries() {
    for (release, expected) in [(HEALTHY, State::Passed), (failing(0.1), State::RolledBack)] {
        let mut world = with_canary(25, HEALTHY);
        restart_registry(&mut world);
        pass_and_switch(&mut world);
        restart_registry(&mut world);

        world.canary = release;
        bake(&mut world);
        assert_eq!(world.log.rollout().state(), expected, "{}", world.message());
    }
}

#[test]
fn step_back_that_went_badly_is_not_repeated_by_the_next_bake() {
    let mut world = switched();
    world.canary = failing(0.05);
    world.control = failing(1.0);
    assert_eq!(bake(&mut world), "held at 10000");
    assert!(notifications(&world).contains(&NotificationKind::SteppedBack));
    world.log.update_rollout(Action::Promote);

    world.log.start(bake_for(1_800));
    assert!(
        stored_checkpoint(&world.log.rollout())
            .control_failure()
            .is_some()
    );
    assert_eq!(world.run_to_verdict(), "held at 10000");
    assert!(!notifications(&world).contains(&NotificationKind::SteppedBack));
}

#[test]
fn bake_that_cannot_step_back_does_not_pass_by_outlasting_the_problem() {
    let not_found = Release {
        client_errors: 0.9,
        ..HEALTHY
    };
    for release in [failing(0.2), not_found] {
        let mut world = switched();
        world.log.set_policy(RoutePolicy {
            fallback: FallbackPolicy::None,
            ..RoutePolicy::default()
        });
        world.canary = release;
        assert_eq!(bake(&mut world), "held at 10000");
        world.run(4_000);
        assert_eq!(world.stage(), "held at 10000");

        world.canary = HEALTHY;
        let seconds = world.run_until(|world| world.log.rollout().state() == State::Passed);
        assert!(seconds >= 600, "{seconds}");
    }
}

#[test]
fn bake_without_a_baseline_warns_and_is_held() {
    let mut world = with_canary(100, HEALTHY);
    world.record(3_700);

    assert_eq!(bake(&mut world), "held at 10000");
    assert!(forecast(&world).warnings[0].contains("no baseline"));
}

#[test]
fn outage_is_detected_without_a_baseline() {
    let mut world = with_canary(100, HEALTHY);
    world.record(3_700);
    world.canary = failing(0.9);
    world.log.start(Plan {
        if_no_data: IfNoData::Continue,
        ..bake_for(600)
    });

    world.run_to_verdict();
    assert_eq!(weight(&world), 0, "{}", world.message());
}

#[test]
fn low_traffic_is_reported_before_the_switch() {
    let mut world = with_canary(50, HEALTHY);
    restart_registry(&mut world);
    world.requests_per_second = 0.2;
    world.record(600);
    world.log.start(bake_for(600));

    let forecast = forecast(&world);
    assert!(
        forecast.summary.contains("about 60 requests"),
        "{forecast:?}"
    );
    assert!(forecast.warnings[0].contains("--for 17m"), "{forecast:?}");
    assert_eq!(world.run_to_verdict(), "passed at 5000");
    world.assert_message_contains("Bake again before switching");
}

#[test]
fn report_only_holds_and_blocks_the_switch_even_after_a_shift() {
    let mut world = with_canary(25, failing(0.3));
    world.log.start(Plan {
        report_only: true,
        ..bake_for(600)
    });
    assert_eq!(world.run_to_verdict(), "held at 2500");
    assert_eq!(world.log.rollout().finding.cause, Cause::Analysis);

    let lower = [("v1", 9_500), ("v2", 500)].map(|(name, weight)| (name.parse().unwrap(), weight));
    for away in [
        canary("v2", 25),
        Target::Weights(Weights::new(lower).unwrap()),
    ] {
        world.log.shift("s", away);
        let switched = world.log.try_shift("s", switch_to("v2"), Change::default());
        assert!(matches!(
            switched,
            Err(Rejection::Deploy(DeployRejection::NotPassed { .. }))
        ));
    }
    assert_eq!(world.log.rollout().state(), State::TakenOver);

    let force = Change {
        force: true,
        ..Change::default()
    };
    world.log.try_shift("s", switch_to("v2"), force).unwrap();
}

#[test]
fn joining_never_shortens_or_weakens_a_bake() {
    let mut world = with_canary(25, HEALTHY);
    world.log.start(Plan {
        report_only: true,
        ..bake_for(300)
    });
    let id = world.log.rollout().id;
    world.run(100);

    let lenient = Plan {
        ignore: vec![IgnoreRule::new("latency")],
        ..bake_for(3_600)
    };
    for plan in [bake_for(900), bake_for(60), lenient.clone()] {
        world.log.start(plan);
    }
    assert_eq!(world.run_to_verdict(), "passed at 2500");
    assert!((900..930).contains(&world.seconds), "{}", world.seconds);

    let joined = world.log.rollout();
    assert_eq!(joined.id, id);
    assert!(!joined.plan.report_only && !joined.plan.covers(&lenient));
}

#[test]
fn pass_at_full_traffic_is_reused_unless_it_was_shorter() {
    let mut world = switched();
    bake(&mut world);

    world.log.start(bake_for(600));
    assert_eq!(world.stage(), "passed at 10000");
    world.log.start(bake_for(1_800));
    assert_eq!(world.stage(), "progressing at 10000");
}

#[test]
fn pass_is_not_reused_after_a_reinstall() {
    let mut world = switched();
    bake(&mut world);

    world.log.register_group("s", "v2");
    world.canary = failing(0.3);
    bake(&mut world);
    assert_eq!(weight(&world), 0);
}

#[test]
fn script_does_not_override_an_operator_who_moved_traffic_away() {
    let mut world = with_canary(25, HEALTHY);
    bake(&mut world);
    world.log.shift("s", switch_to("v1"));

    for line in [switch_to("v2"), canary("v2", 25)] {
        let rejection = world
            .log
            .try_shift("s", line, Change::default())
            .unwrap_err();
        assert_eq!(rejection.overrides(), ["redeploy"]);
    }
}
