//! Tests that scripts, later rollbacks and reported routes don't undo an operator's decision.

use trimtab_registry::outcome::Effect;
use trimtab_registry::rejection::Rejection;
use trimtab_registry::revision::{Position, Revision};

use crate::properties::round_trip;
use crate::registration::{known, register_with_route};
use crate::rollback::rollback_blocked;
use crate::world::*;

fn roll_back(world: &mut World, name: &str) {
    let command = rollback("s", Undo::Group(Some(group(name))));
    world.routed(&command).unwrap();
}

fn releases() -> World {
    World::with(&[("v1", 1), ("v2", 1), ("v3", 1), ("v4", 1)])
}

#[test]
fn rolled_back_group_needs_redeploy_to_regain_weight() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    world.shift(canary("v2", 1_000)).unwrap();
    world.rollback().unwrap();
    // The rolled-back state survives both losing every instance and a replica restart.
    let lease = world.lease("s", "v2-0");
    world.apply(&deregister(lease)).unwrap();
    world.register("s", "v2", "v2-0");
    world.registry = round_trip(&world.registry);
    let halves = weights(&[("v1", 5_000), ("v2", 5_000)]);
    for target in [canary("v2", 5_000), switch("v2"), halves] {
        let rejection = world.rejected(&shift(vec![to("s", target)], forced()));
        assert!(
            matches!(rejection, Rejection::RolledBack { .. }),
            "{rejection}"
        );
        let by = "a rollback by ops at revision 4 (release)";
        assert!(rejection.to_string().contains(by), "{rejection}");
    }
    world.redeploy(canary("v2", 100)).unwrap();
    world.shift(switch("v2")).unwrap();
    assert_eq!(world.groups("s"), "v1:STANDBY v2:ACTIVE");
}

#[test]
fn dark_group_can_be_rolled_back() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    roll_back(&mut world, "v2");
    assert_eq!(world.groups("s"), "v1:ACTIVE v2:ROLLED_BACK");
    world.rejected(&shift(vec![to("s", canary("v2", 100))], change()));
}

#[test]
fn rolling_back_a_standby_group_leaves_it_available() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    world.shift(switch("v2")).unwrap();
    world.rejected(&rollback("s", Undo::Group(Some(group("v1")))));
    roll_back(&mut world, "v2");
    assert_eq!(world.groups("s"), "v1:ACTIVE v2:ROLLED_BACK");
}

#[test]
fn undone_rollback_can_be_repeated() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    let switched = world.shift(switch("v2")).unwrap().revision;
    world.rollback().unwrap();
    world.routed(&rollback("s", Undo::Since(switched))).unwrap();
    assert_eq!(world.groups("s"), "v1:STANDBY v2:ACTIVE");
    roll_back(&mut world, "v2");
    assert_eq!(world.groups("s"), "v1:ACTIVE v2:ROLLED_BACK");
}

#[test]
fn group_stays_rolled_back_during_and_after_its_teardown() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    world.shift(switch("v2")).unwrap();
    world.rollback().unwrap();
    world.apply(&teardown("s", "v2", change())).unwrap();
    assert_eq!(world.groups("s"), "v1:ACTIVE v2:ROLLED_BACK");

    // A process manager restarts the instance.
    let lease = world.lease("s", "v2-0");
    world.apply(&deregister(lease)).unwrap();
    assert_eq!(world.groups("s"), "v1:ACTIVE");
    world.registry = round_trip(&world.registry);
    world.register("s", "v2", "v2-0");
    assert_eq!(world.groups("s"), "v1:ACTIVE v2:ROLLED_BACK");
}

#[test]
fn rollback_keeps_a_canary_that_the_deploy_listed() {
    let mut world = releases();
    world.shift(canary("v2", 1_000)).unwrap();
    let both = [("v1", 8_100), ("v2", 1_000), ("v3", 900)];
    world.shift(weights(&both)).unwrap();
    roll_back(&mut world, "v3");
    assert_eq!(world.weights("s"), "v1=9000 v2=1000");
}

#[test]
fn rollback_after_a_switch_restores_the_last_active_groups() {
    let mut world = releases();
    let older = [("v1", 8_000), ("v2", 1_000), ("v3", 1_000)];
    world.shift(weights(&older)).unwrap();
    world.shift(canary("v4", 1_000)).unwrap();
    let replaced = [("v2", 6_000), ("v3", 2_000), ("v4", 2_000)];
    world.shift(weights(&replaced)).unwrap();
    world.shift(switch("v4")).unwrap();
    roll_back(&mut world, "v4");
    assert_eq!(world.weights("s"), "v2=7500 v3=2500");
}

#[test]
fn rollback_does_not_return_to_a_canary_that_was_ended() {
    let mut world = releases();
    world.shift(switch("v2")).unwrap();
    world.shift(canary("v3", 1_000)).unwrap();
    world.shift(switch("v2")).unwrap();
    let (_, choices) =
        rollback_blocked(world.rejected(&rollback("s", Undo::Group(Some(group("v2"))))));
    assert_eq!(
        choices,
        [
            "To move traffic off v2: Shift s ",
            "To send all traffic to v1: Switch s v1",
            "To see the releases: Status s "
        ]
    );
}

#[test]
fn shift_that_starts_two_releases_is_undone_by_revision() {
    let mut world = World::with(&[("v1", 1), ("v2", 1), ("v3", 1)]);
    let all = [("v1", 8_000), ("v2", 1_000), ("v3", 1_000)];
    world.shift(weights(&all)).unwrap();
    world
        .shift(weights(&[("v2", 5_000), ("v3", 5_000)]))
        .unwrap();
    let (_, choices) = rollback_blocked(world.rollback().unwrap_err());
    assert_eq!(
        choices,
        ["To restore a route from the history: RestoreRoute s "]
    );

    world
        .routed(&rollback("s", Undo::Since(Revision(1))))
        .unwrap();
    assert_eq!(world.groups("s"), "v1:ACTIVE v2:WITHDRAWN v3:WITHDRAWN");
}

#[test]
fn rollback_never_returns_to_a_group_that_was_rolled_back() {
    let mut world = releases();
    world.shift(canary("v2", 1_000)).unwrap();
    world.shift(switch("v3")).unwrap();
    roll_back(&mut world, "v3");
    assert_eq!(
        world.groups("s"),
        "v1:ACTIVE v2:ROLLED_BACK v3:ROLLED_BACK v4:DARK"
    );
}

#[test]
fn reported_route_does_not_override_a_no_op_shift() {
    let mut world = World::with(&[("v3", 1)]);
    assert_eq!(world.shift(switch("v3")).unwrap().effect, Effect::Unchanged);
    world.registry = round_trip(&world.registry);
    let reported = known(7, 900, &[("v2", 10_000)]);
    world
        .apply(&register_with_route("v2", "a", reported))
        .unwrap();
    assert_eq!(world.weights("s"), "v3=10000");
}

#[test]
fn reported_route_does_not_override_a_teardown() {
    let mut world = World::with(&[("v3", 1), ("v2", 1)]);
    world.apply(&teardown("s", "v2", change())).unwrap();
    let lease = world.lease("s", "v2-0");
    world.apply(&deregister(lease)).unwrap();
    let reported = known(7, 900, &[("v2", 10_000)]);
    world
        .apply(&register_with_route("v3", "a", reported))
        .unwrap();
    assert_eq!(world.weights("s"), "v3=10000");
}

#[test]
fn fallback_route_is_cleared_by_a_shift_but_not_by_a_dark_group_rollback() {
    let mut world = World::with(&[("v1", 1), ("v3", 1)]);
    let at = Position {
        index: 1_000,
        term: TERM,
    };
    world.registry.rebase_revisions(at).unwrap();
    world.registry.suspect_all();
    let reported = known(7, 900, &[("v2", 10_000)]);
    world
        .apply(&register_with_route("v2", "a", reported))
        .unwrap();
    let followed = |world: &World| {
        let view = world.registry.view(&service("s")).unwrap();
        format_weights(&view.effective_route().weights)
    };
    assert_eq!(followed(&world), "v2=10000");
    roll_back(&mut world, "v3");
    assert_eq!(followed(&world), "v2=10000");
    assert_eq!(world.shift(switch("v1")).unwrap().effect, Effect::Changed);
    assert_eq!(followed(&world), "v1=10000");
}
