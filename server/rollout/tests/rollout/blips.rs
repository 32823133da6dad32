//! Tests for returning quickly from an outage that has nothing to do with the release.

use trimtab_registry::rollout::State;

use crate::bake::switched;
use crate::registry::bake_for;
use crate::world::{HEALTHY, World, failing};

const BAKE_SECONDS: u32 = 1_800;

/// Returns a healthy release that's `minutes` into a 30-minute bake at 100%.
fn baked_for(minutes: u32) -> World {
    let mut world = switched();
    world.log.start(bake_for(BAKE_SECONDS));
    world.run(60 * minutes);
    world
}

/// Fails 60% of both releases' requests for `seconds`.
fn run_outage(world: &mut World, seconds: u32) {
    world.shared_failures = |_| 0.6;
    world.run(seconds);
    world.shared_failures = |_| 0.0;
    assert_ne!(world.stage(), "progressing at 10000");
}

/// Waits for the bake to regain all traffic, and returns how many whole minutes it then lasts.
fn minutes_after_return(world: &mut World) -> u32 {
    world.run_to("progressing at 10000");
    world.run_until(|world| world.log.rollout().state() == State::Passed) / 60
}

/// Returns the step's elapsed time as the API reports it, in whole minutes.
fn reported_minutes(world: &World) -> u32 {
    let checkpoint = world.controller.checkpoint(world.log.rollout().id);
    checkpoint.unwrap().progress.unwrap().counted_intervals / 12
}

#[test]
fn bake_resumes_with_credit_for_healthy_time_at_the_last_step() {
    let mut world = baked_for(13);
    run_outage(&mut world, 20);
    world.run_to("progressing at 10000");
    world.run(10);

    assert_eq!(reported_minutes(&world), 16);
    assert_eq!(minutes_after_return(&mut world), 13);
}

#[test]
fn resumed_bake_lasts_at_least_five_minutes() {
    let mut world = baked_for(28);
    run_outage(&mut world, 20);
    assert_eq!(minutes_after_return(&mut world), 5);
}

#[test]
fn bake_resumes_across_leader_changes() {
    let mut world = baked_for(13);
    run_outage(&mut world, 20);
    world.run(90);
    world.elect();
    world.run_to("progressing at 10000");
    world.elect();
    world.run(130);
    world.elect();

    let minutes = minutes_after_return(&mut world);
    assert!((10..=12).contains(&minutes), "{minutes}");
}

#[test]
fn bake_step_is_repeated_for_three_minutes() {
    let mut world = baked_for(13);
    run_outage(&mut world, 180);
    world.run_to("progressing at 5000");

    assert_eq!(world.run_to_next_stage() / 60, 3);
    assert_eq!(minutes_after_return(&mut world), 13);
}

#[test]
fn short_step_must_still_meet_the_conditions_for_ending_a_bake() {
    let mut world = baked_for(13);
    run_outage(&mut world, 180);
    world.run_to("progressing at 5000");

    // Too slow to pass a bake, but not slow enough to be rolled back right away.
    world.canary.latency_ms *= 1.4;
    world.run(240);
    assert_eq!(world.stage(), "progressing at 5000");
}

#[test]
fn bake_restarts_after_a_second_outage() {
    let mut world = baked_for(13);
    run_outage(&mut world, 20);
    world.run(600);
    run_outage(&mut world, 20);
    assert_eq!(minutes_after_return(&mut world), 30);
}

#[test]
fn gradual_degradation_is_not_a_blip() {
    let mut world = baked_for(13);
    world.shared_failures = |_| 0.1;
    world.run_to("progressing at 100");
    world.shared_failures = |_| 0.0;
    world.run_to("progressing at 5000");

    assert_eq!(world.run_to_next_stage() / 60, 10);
    assert_eq!(minutes_after_return(&mut world), 30);
}

#[test]
fn outage_is_not_a_blip_once_the_canary_has_looked_worse() {
    let mut world = baked_for(13);
    world.canary = failing(1.0);
    world.run_to("progressing at 100");
    world.canary = HEALTHY;
    world.elect();
    world.run_to("progressing at 5000");

    assert_eq!(world.run_to_next_stage() / 60, 10);
    assert_eq!(minutes_after_return(&mut world), 30);
}
