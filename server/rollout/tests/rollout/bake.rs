//! A bake has the verdict of a rollout, and keeps the weights.

use trimtab_registry::command::Target;
use trimtab_registry::rollout::{IfNoData, Plan, State};
use trimtab_registry::route::Weights;

use crate::world::{HEALTHY, Release, World, failing, taking};

const BAKE_SECONDS: u32 = 600;

/// Gives v2 this share by hand.
fn shift(world: &mut World, percent: u32) {
    let shares = [("v1", 100 - percent), ("v2", percent)];
    let weights = shares
        .into_iter()
        .filter(|(_, percent)| *percent > 0)
        .map(|(group, percent)| (group.parse().unwrap(), 100 * percent));
    world
        .log
        .shift("s", Target::Weights(Weights::new(weights).unwrap()));
}

fn with_canary(percent: u32, canary: Release) -> World {
    let mut world = World {
        canary,
        ..World::with_history(3, HEALTHY)
    };
    shift(&mut world, percent);
    world
}

fn start(world: &mut World) {
    world.log.start(Plan {
        keeps_weights: true,
        bake_seconds: BAKE_SECONDS,
        ..Plan::default()
    });
}

/// The verdict, and the seconds until it.
fn bake(world: &mut World) -> (State, u32) {
    let route = |world: &World| {
        world
            .log
            .registry
            .services()
            .next()
            .unwrap()
            .route_revision()
    };
    let before = route(world);
    start(world);

    let seconds = world.run_until(|world| world.log.rollout().state != State::Progressing);
    assert_eq!(route(world), before);
    (world.log.rollout().state, seconds)
}

#[test]
fn healthy_release_passes_before_and_after_the_switch() {
    let mut world = with_canary(5, HEALTHY);
    for percent in [5, 100] {
        shift(&mut world, percent);
        let (state, seconds) = bake(&mut world);
        assert_eq!(state, State::Passed, "{}", world.message());
        assert!(
            (BAKE_SECONDS..BAKE_SECONDS + 30).contains(&seconds),
            "{seconds}"
        );
    }
}

#[test]
fn failing_release_ends_the_bake_early() {
    for percent in [5, 50, 90, 100] {
        let mut world = with_canary(percent, failing(0.3));
        let (state, seconds) = bake(&mut world);
        assert_eq!(state, State::Failed, "{}", world.message());
        assert!(seconds < 180, "{percent}%: {seconds} s");
    }
}

#[test]
fn release_that_is_slow_since_the_switch_is_not_its_own_baseline() {
    let mut world = with_canary(100, taking(2_000.0));
    world.record(900);

    assert_eq!(bake(&mut world).0, State::Failed, "{}", world.message());
    world.assert_says("latency");
}

#[test]
fn cold_release_gets_time_to_warm_up() {
    for percent in [25, 100] {
        let mut world = with_canary(percent, taking(200.0));
        start(&mut world);
        world.run(60);

        world.canary = HEALTHY;
        world.answer();
        assert_eq!(
            world.log.rollout().state,
            State::Passed,
            "{}",
            world.message()
        );
    }
}

#[test]
fn failing_old_release_is_no_verdict_against_the_new_one() {
    let mut world = with_canary(25, HEALTHY);
    world.control = failing(0.3);

    assert_eq!(bake(&mut world).0, State::Inconclusive);
    world.assert_says("A rollback may do harm");
}

#[test]
fn failing_old_release_is_found_also_without_a_baseline() {
    let mut world = with_canary(60, HEALTHY);
    world.record(3_700);
    world.control = failing(1.0);

    assert_eq!(bake(&mut world).0, State::Inconclusive);
    world.assert_says("A rollback may do harm");
}

#[test]
fn bake_without_a_baseline_does_not_pass() {
    let mut world = with_canary(100, HEALTHY);
    world.record(3_700);

    assert_eq!(bake(&mut world).0, State::Inconclusive);
    world.assert_says("only the whole service can be judged");
}

#[test]
fn release_that_fails_most_calls_is_worse_without_a_baseline() {
    let mut world = with_canary(100, HEALTHY);
    world.record(3_700);
    world.canary = failing(0.9);
    world.log.start(Plan {
        keeps_weights: true,
        if_no_data: IfNoData::Continue,
        ..Plan::default()
    });

    world.answer();
    assert_eq!(
        world.log.rollout().state,
        State::Failed,
        "{}",
        world.message()
    );
}

#[test]
fn new_leader_continues_a_bake_with_its_baseline() {
    let mut world = with_canary(100, HEALTHY);
    start(&mut world);
    world.run(120);

    world.history = Default::default();
    world.elect();
    world.canary = failing(0.3);
    world.answer();
    assert_eq!(
        world.log.rollout().state,
        State::Failed,
        "{}",
        world.message()
    );
}

#[test]
fn change_of_the_weights_ends_a_bake_without_a_verdict() {
    let mut world = with_canary(5, HEALTHY);
    start(&mut world);
    world.run(BAKE_SECONDS - 10);

    shift(&mut world, 10);
    world.run(60);
    assert_eq!(world.log.rollout().state, State::TakenOver);
}
