//! Tests for rollbacks, which must work after later changes without restoring a rolled-back
//! release.

use trimtab_registry::history::ChangeKind;
use trimtab_registry::limits::HISTORY_MAX;
use trimtab_registry::outcome::Effect;
use trimtab_registry::policy::RoutePolicy;
use trimtab_registry::rejection::{GoneReason, Rejection, RejectionKind, RollbackBlocked};
use trimtab_registry::revision::Revision;

use crate::world::*;

fn undo_group(name: &str) -> Undo {
    Undo::Group(Some(group(name)))
}

/// Extracts why a rollback was blocked and the suggested next steps.
pub(crate) fn rollback_blocked(rejection: Rejection) -> (RollbackBlocked, Vec<String>) {
    match rejection {
        Rejection::RollbackBlocked { cause, choices, .. } => {
            (cause, choices.iter().map(describe_step).collect())
        }
        other => panic!("{other}"),
    }
}

fn change_policy(world: &mut World, times: usize) {
    for number in 0..times {
        let new = match number % 2 {
            0 => full_policy(),
            _ => RoutePolicy::default(),
        };
        world.apply(&policy("s", new)).unwrap();
    }
}

/// Asserts that a rollback is a no-op, and returns its warnings.
fn unchanged(world: &mut World, undo: Undo) -> String {
    let before = world.weights("s");
    let routed = world.routed(&rollback("s", undo)).unwrap();
    assert_eq!(routed.effect, Effect::Unchanged);
    assert_eq!(world.weights("s"), before);
    describe_notices(&routed.warnings)
}

#[test]
fn rollback_undoes_every_step_of_a_deploy() {
    let mut world = World::with(&[("v1", 2), ("v2", 2)]);
    for share in [100, 1_000, 5_000] {
        world.shift(canary("v2", share)).unwrap();
    }
    world.shift(switch("v2")).unwrap();
    world.apply(&policy("s", full_policy())).unwrap();
    let routed = world.rollback().unwrap();
    assert_eq!(world.weights("s"), "v1=10000");
    assert_eq!(routed.changes[0].kind, ChangeKind::Rollback);
    let route = &world.registry.view(&service("s")).unwrap().route;
    assert_eq!(route.policy, full_policy(), "the policy must stay the same");
    assert_eq!(world.groups("s"), "v1:ACTIVE v2:ROLLED_BACK");

    let message = unchanged(&mut world, Undo::Group(None));
    let since = format!(
        "a rollback by ops at revision {} (release)",
        routed.revision
    );
    assert!(message.contains(&since), "{message}");
}

#[test]
fn repeated_rollback_of_a_group_does_not_advise_a_rollback_of_the_good_release() {
    let mut world = World::with(&[("v0", 1), ("v1", 1), ("v2", 1)]);
    world.shift(switch("v1")).unwrap();
    world.shift(canary("v2", 100)).unwrap();
    world.routed(&rollback("s", undo_group("v2"))).unwrap();
    let message = unchanged(&mut world, undo_group("v2"));
    assert!(
        message.contains("s v2 already receives no traffic"),
        "{message}"
    );
    assert!(!message.contains(": Rollback"), "{message}");
}

#[test]
fn rollback_works_after_history_is_truncated() {
    let mut world = World::with(&[("v0", 1), ("v1", 1), ("v2", 1)]);
    world.shift(switch("v1")).unwrap();
    world.shift(canary("v2", 100)).unwrap();
    change_policy(&mut world, HISTORY_MAX + 2);
    let restored = trimtab_registry::state::Registry::restore(world.registry.snapshot());
    assert_eq!(restored.unwrap(), world.registry);
    let revision = world.rollback().unwrap().revision;
    assert_eq!(world.weights("s"), "v1=10000");
    change_policy(&mut world, HISTORY_MAX + 2);
    let message = unchanged(&mut world, Undo::Group(None));
    assert!(
        message.contains(&format!("by ops at revision {revision}")),
        "{message}"
    );
}

#[test]
fn return_to_a_standby_release_is_not_undone() {
    for target in [switch("v1"), weights(&[("v1", 5_000), ("v2", 5_000)])] {
        let mut world = World::with(&[("v1", 2), ("v2", 2)]);
        world.shift(switch("v2")).unwrap();
        world.shift(target).unwrap();

        world.rejected(&rollback_all(&["s"], undo_group("v1"), forced()));
        world.routed(&rollback("s", undo_group("v2"))).unwrap();
        assert_eq!(world.groups("s"), "v1:ACTIVE v2:ROLLED_BACK");
    }
}

#[test]
fn rollback_after_a_return_needs_a_name_and_offers_both_choices() {
    let partial = weights(&[("blue", 1_000), ("green", 9_000)]);
    for target in [switch("blue"), partial] {
        let mut world = World::with(&[("blue", 2), ("green", 2)]);
        let deployed = world.shift(switch("green")).unwrap().revision;
        world.shift(target).unwrap();

        let rejection = world.rejected(&rollback_all(&["s"], Undo::Group(None), forced()));
        assert_eq!(rejection.kind(), RejectionKind::Rejected);
        assert_eq!(
            rollback_blocked(rejection).1,
            [
                "If green is at fault: Rollback s green".to_owned(),
                format!("If blue is at fault: RestoreRoute s {deployed}"),
            ]
        );

        let (_, choices) = rollback_blocked(world.rejected(&rollback("s", undo_group("blue"))));
        assert_eq!(
            choices[0],
            format!("If blue is at fault: RestoreRoute s {deployed}")
        );

        world.routed(&rollback("s", Undo::Since(deployed))).unwrap();
        assert_eq!(world.weights("s"), "green=10000");

        // A colleague who is a moment too late must not send the traffic to blue again.
        let (_, choices) = rollback_blocked(world.rollback().unwrap_err());
        assert_eq!(choices, ["If green is at fault: Rollback s green"]);
    }
}

#[test]
fn return_is_not_offered_for_undoing_once_the_release_that_it_left_is_rolled_back() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    world.shift(switch("v2")).unwrap();
    world.shift(switch("v1")).unwrap();
    world.routed(&rollback("s", undo_group("v2"))).unwrap();

    let (_, choices) = rollback_blocked(world.rollback().unwrap_err());
    assert_eq!(choices, ["To see what happened: History s "]);
}

#[test]
fn rollback_needs_no_name_after_the_next_deploy_or_after_restoring_a_share() {
    let mut world = World::with(&[("v1", 1), ("v2", 1), ("v3", 1)]);
    world.shift(switch("v2")).unwrap();
    world.shift(switch("v1")).unwrap();
    let first_step = world.shift(canary("v3", 100)).unwrap().revision;
    world.shift(canary("v3", 5_000)).unwrap();
    world
        .routed(&rollback("s", Undo::Since(first_step)))
        .unwrap();

    world.rollback().unwrap();
    assert_eq!(world.groups("s"), "v1:ACTIVE v2:WITHDRAWN v3:ROLLED_BACK");
}

#[test]
fn rolling_back_a_redeploy_restores_the_route_before_it() {
    type Revert = fn(&mut World);
    let by_rollback: Revert = |world| {
        world.rollback().unwrap();
    };
    let by_switch: Revert = |world| {
        world.shift(switch("v1")).unwrap();
    };
    for roll_back in [by_rollback, by_switch] {
        let mut world = World::with(&[("v1", 1), ("v2", 1), ("v3", 1)]);
        world.shift(switch("v2")).unwrap();
        roll_back(&mut world);
        assert_eq!(world.weights("s"), "v1=10000");
        world.shift(switch("v3")).unwrap();
        world.redeploy(canary("v2", 1_000)).unwrap();
        world.rollback().unwrap();
        assert_eq!(world.weights("s"), "v3=10000");
    }
}

#[test]
fn naming_the_rollback_target_is_an_error_that_suggests_the_deployed_release() {
    for target in [switch("v2"), canary("v2", 2_500)] {
        let mut world = World::with(&[("v1", 1), ("v2", 1), ("v3", 1)]);
        world.shift(target).unwrap();

        let (_, choices) = rollback_blocked(world.rejected(&rollback("s", undo_group("v1"))));
        assert_eq!(choices, ["To go back to v1 100%: Rollback s v2"]);
    }
}

#[test]
fn rollback_redistributes_the_share_of_removed_groups() {
    let mut world = World::with(&[("v1", 1), ("v2", 1), ("v3", 1), ("v4", 1)]);
    let before = [("v1", 5_000), ("v2", 2_000), ("v3", 3_000)];
    world.shift(weights(&before)).unwrap();
    world.shift(switch("v4")).unwrap();
    world.apply(&teardown("s", "v1", change())).unwrap();
    let routed = world.rollback().unwrap();
    assert_eq!(world.weights("s"), "v2=4000 v3=6000");
    let message = "group v1 is gone, so its previous 50% share goes to the other groups";
    assert_eq!(describe_notices(&routed.warnings), message);

    world.redeploy(switch("v4")).unwrap();
    world.apply(&teardown("s", "v2", change())).unwrap();
    world.apply(&teardown("s", "v3", change())).unwrap();
    let (cause, choices) = rollback_blocked(world.rejected(&rollback("s", Undo::Group(None))));
    assert!(
        matches!(cause, RollbackBlocked::GroupsGone { .. }),
        "{cause}"
    );
    assert_eq!(
        choices,
        [
            "To bring a release back, start its instances and run: Switch s ",
            "Afterward, so that no rollback can return to v4: Teardown s v4"
        ]
    );
}

#[test]
fn restoring_a_route_without_ready_instances_requires_force() {
    let mut world = World::with(&[("v1", 2), ("v2", 2), ("v3", 1)]);
    world.shift(switch("v2")).unwrap();
    for id in ["v1-0", "v1-1"] {
        let lease = world.lease("s", id);
        world.apply(&deregister(lease)).unwrap();
    }
    for undo in [Undo::Group(None), Undo::Since(Revision(1))] {
        let rejection = world.rejected(&rollback("s", undo));
        assert!(
            rejection.overrides().is_empty(),
            "force would fail every request"
        );

        let (cause, choices) = rollback_blocked(rejection);
        assert!(
            matches!(cause, RollbackBlocked::NoneReady { .. }),
            "{cause}"
        );
        assert_eq!(
            choices,
            ["Start some and try again. To see the releases: Status s "]
        );
    }
    let routed = world.routed(&rollback_all(&["s"], Undo::Group(None), forced()));
    let warnings = routed.unwrap().warnings;
    assert!(
        warnings[0].text.contains("0 of 0 instances"),
        "{warnings:?}"
    );
    assert_eq!(world.weights("s"), "v1=10000");
    // A second rollback is a no-op, but still warns that no instance is ready.
    let message = unchanged(&mut world, Undo::Group(None));
    assert!(message.contains("0 of 0 instances"), "{message}");
}

#[test]
fn first_release_cannot_be_rolled_back() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    for undo in [Undo::Group(None), undo_group("v1")] {
        let (_, choices) = rollback_blocked(world.rejected(&rollback("s", undo)));
        assert_eq!(choices, ["To see the releases: Status s "]);
    }
    let unknown = world.rejected(&rollback("s", undo_group("v9")));
    assert_eq!(
        unknown.to_string(),
        "service s has no group v9 (known groups: v1, v2)"
    );
}

#[test]
fn history_records_the_restored_revision() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    let switched = world.shift(switch("v2")).unwrap().revision;
    assert_eq!(world.rollback().unwrap().changes[0].restored, None);

    let forward = world.routed(&rollback("s", Undo::Since(switched))).unwrap();
    assert_eq!(forward.changes[0].restored, Some(switched));
    assert_eq!(world.weights("s"), "v2=10000");
}

#[test]
fn rollback_to_the_current_route_is_a_no_op() {
    let mut world = World::with(&[("v1", 1)]);
    assert_eq!(unchanged(&mut world, Undo::Since(Revision(1))), "");
}

#[test]
fn unknown_revision_is_rejected() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    world.shift(switch("v2")).unwrap();
    let rejection = world.rejected(&rollback("s", Undo::Since(Revision(2))));
    assert_eq!(
        rejection.to_string(),
        "revision 2 is not in the history of s, which contains revisions 1 to 3"
    );
}

#[test]
fn undo_reports_why_a_group_is_gone() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    world.shift(switch("v2")).unwrap();
    world.apply(&teardown("s", "v1", change())).unwrap();
    let reason = |rejection| match rejection {
        Rejection::GroupGone { reason, .. } => reason,
        other => panic!("{other}"),
    };
    let step = rollback("s", Undo::Since(Revision(1)));
    assert_eq!(reason(world.rejected(&step)), GoneReason::Retiring);

    let lease = world.lease("s", "v1-0");
    world.apply(&deregister(lease)).unwrap();
    assert_eq!(reason(world.rejected(&step)), GoneReason::Forgotten);

    // Reusing the name creates a new group rather than reviving the old one.
    world.register("s", "v1", "v1-0");
    let back = world.registry.applied().revision();
    assert_eq!(reason(world.rejected(&step)), GoneReason::Replaced(back));
    let (cause, _) = rollback_blocked(world.rejected(&rollback("s", Undo::Group(None))));
    assert!(
        matches!(cause, RollbackBlocked::GroupsGone { .. }),
        "{cause}"
    );
}

#[test]
fn several_services_roll_back_together_or_not_at_all() {
    let mut world = World::default();
    for name in ["catalog", "cart"] {
        world.add_instances(name, "v1", 1);
        world.add_instances(name, "v2", 1);
    }
    world
        .apply(&shift(vec![to("catalog", switch("v2"))], change()))
        .unwrap();
    let both = rollback_all(&["catalog", "cart"], Undo::Group(None), named("back"));
    let (cause, _) = rollback_blocked(world.rejected(&both));
    assert_eq!(cause, RollbackBlocked::NoDeploy(service("cart")));
    assert_eq!(world.weights("catalog"), "v2=10000");

    world
        .apply(&shift(vec![to("cart", switch("v2"))], change()))
        .unwrap();
    let routed = world.routed(&both).unwrap();
    assert_eq!(routed.changes.len(), 2);
    assert_eq!(world.weights("catalog"), "v1=10000");
    assert_eq!(world.weights("cart"), "v1=10000");

    let replayed = world.routed(&both).unwrap();
    assert_eq!(replayed.effect, Effect::Replayed);
    assert_eq!(replayed.changes, routed.changes);
}
