//! Tests for rebasing a restored registry onto a later log position, so that callers accept its
//! otherwise unchanged views as new.

use proptest::collection::vec;
use proptest::prelude::*;
use trimtab_registry::command::Command;
use trimtab_registry::outcome::{Effect, Outcome};
use trimtab_registry::rebase_revisions::RebaseError;
use trimtab_registry::rejection::{Rejection, RollbackBlocked};
use trimtab_registry::revision::{Position, Revision};
use trimtab_registry::state::Registry;

use crate::invariants::views;
use crate::properties::{round_trip, without_revisions};
use crate::registration::{known, register_with_route};
use crate::rollback::rollback_blocked;
use crate::steps::{populated, steps};
use crate::world::*;

const REVISION_BUMP: u64 = 1_000_000_000;

fn later(registry: &Registry) -> Position {
    Position {
        index: registry.applied().index + REVISION_BUMP,
        term: TERM,
    }
}

fn rebased(registry: &Registry) -> Registry {
    let mut moved = registry.clone();
    moved.rebase_revisions(later(registry)).unwrap();
    moved
}

#[test]
fn rebased_views_are_newer_and_otherwise_equal() {
    let mut world = World::with(&[("v1", 2), ("v2", 2)]);
    world.shift(switch("v2")).unwrap();
    world.apply(&register("other", "v1", "i")).unwrap();
    let old = views(&world.registry);
    let moved = rebased(&world.registry);
    let new = views(&moved);
    assert_eq!(moved.applied(), later(&world.registry));
    assert_eq!(old.len(), new.len());
    for (name, mut view) in new {
        assert_eq!(view.revision, moved.applied().revision());
        view.revision = old[&name].revision;
        assert_eq!(view, old[&name]);
    }
}

#[test]
fn rebase_requires_a_later_position() {
    let world = World::with(&[("v1", 1)]);
    let applied = world.registry.applied();
    for index in [0, applied.index - 1, applied.index] {
        let mut moved = world.registry.clone();
        let request = Position { index, term: 9 };
        assert_eq!(
            moved.rebase_revisions(request),
            Err(RebaseError {
                requested: request,
                applied
            })
        );
        assert_eq!(moved, world.registry);
    }
}

#[test]
fn expected_revision_matches_the_restored_route_but_not_a_lost_one() {
    let mut world = World::with(&[("v1", 2), ("v2", 2)]);
    world.shift(canary("v2", 100)).unwrap();
    let read = world.route_revision("s");
    let saved = world.registry.clone();
    world.shift(switch("v2")).unwrap();
    let lost = world.route_revision("s");

    world.registry = rebased(&saved);
    let expecting = |revision| {
        let mut request = to("s", switch("v2"));
        request.expected = Some(revision);
        shift(vec![request], change())
    };
    let rejected = world.apply(&expecting(lost)).unwrap_err();
    assert!(matches!(rejected, Rejection::RevisionMismatch { current, .. } if current == read));
    let routed = world.routed(&expecting(read)).unwrap();
    assert_eq!(routed.effect, Effect::Changed);
    assert!(routed.revision > lost);
}

#[test]
fn rollback_after_a_rebase_restores_the_exact_route() {
    let mut world = World::with(&[("v1", 2), ("v2", 2)]);
    let first = world.registry.view(&service("s")).unwrap();
    world.shift(switch("v2")).unwrap();
    world.registry = rebased(&world.registry);
    let request = rollback("s", Undo::Since(first.route_revision));
    let planned = world.registry.plan(&request).unwrap();
    world.rollback().unwrap();
    let now = world.registry.view(&service("s")).unwrap();
    assert_eq!(now.route, first.route);
    assert!(matches!(planned, Outcome::RolledBack(routed) if routed.changes.len() == 1));
    assert_eq!(now.route_revision, now.revision);
}

#[test]
fn rollback_does_not_restore_a_recreated_group() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    world.shift(switch("v2")).unwrap();
    world.registry = rebased(&world.registry);
    world.apply(&teardown("s", "v1", change())).unwrap();
    let lease = world.lease("s", "v1-0");
    world.apply(&deregister(lease)).unwrap();
    world.register("s", "v1", "v1-0");
    let (cause, _) = rollback_blocked(world.rollback().unwrap_err());
    assert!(
        matches!(cause, RollbackBlocked::GroupsGone { .. }),
        "{cause}"
    );
}

#[test]
fn leases_stay_valid_and_new_ones_have_unused_ids() {
    let mut world = World::with(&[("v1", 1)]);
    let saved = world.registry.clone();
    let lost = world.register("s", "v1", "later");
    let replaced = world.lease("s", "v1-0");
    let again = world.register("s", "v1", "v1-0");

    world.registry = rebased(&saved);
    assert_eq!(world.lease("s", "v1-0"), replaced);
    let unknown = |result| matches!(result, Err(Rejection::NotFound(_)));
    let ready = trimtab_registry::instance::DeclaredStatus::Ready;
    assert!(unknown(world.apply(&set_status(lost.clone(), ready))));
    assert!(unknown(world.apply(&set_status(again.clone(), ready))));
    let fresh = world.register("s", "v1", "later");
    assert!(fresh.lease > lost.lease.max(again.lease));
}

#[test]
fn restored_route_without_ready_instances_falls_back_to_the_newest_report() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    world.shift(canary("v2", 1_000)).unwrap();
    world.registry = rebased(&world.registry);
    let effective = |world: &World| {
        let view = world.registry.view(&service("s")).unwrap();
        assert_eq!(world.weights("s"), "v1=9000 v2=1000");
        format_weights(&view.effective_route().weights)
    };
    let reports = [
        ("c", known(7, 900, &[("v3", 9_000), ("v4", 1_000)])),
        ("d", known(7, 800, &[("v2", 10_000)])),
    ];
    for (id, reported) in reports {
        world
            .apply(&register_with_route("v3", id, reported))
            .unwrap();
        assert_eq!(effective(&world), "v1=9000 v2=1000");
    }
    let lease = world.lease("s", "v1-0");
    world.apply(&deregister(lease)).unwrap();
    assert_eq!(effective(&world), "v3=10000");
    let stored = Registry::restore(world.registry.snapshot()).unwrap();
    assert_eq!(stored, world.registry);
    world.register("s", "v1", "v1-0");
    assert_eq!(effective(&world), "v1=9000 v2=1000");

    // An operator's change clears the fallback route.
    let lease = world.lease("s", "v1-0");
    world.apply(&deregister(lease)).unwrap();
    world.shift(switch("v2")).unwrap();
    let view = world.registry.view(&service("s")).unwrap();
    assert_eq!(view.fallback_route, None);
}

#[test]
fn request_records_survive_a_restore() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    let request = shift(vec![to("s", switch("v2"))], named("one"));
    let before = world.routed(&request).unwrap();
    world.registry = rebased(&world.registry);
    let again = world.routed(&request).unwrap();
    assert_eq!(again.effect, Effect::Replayed);
    assert_eq!(again.revision, before.revision);
}

proptest! {
    /// A restored registry handles later commands exactly like the original, apart from view
    /// revisions.
    #[test]
    fn rebased_registry_behaves_as_the_original(
        before in vec(steps(), 0..40),
        after in vec(steps(), 1..40),
    ) {
        let mut original = populated();
        for step in before {
            let command = step.command(&original.registry);
            // Skip rollouts, because a restore deliberately pauses them.
            if !matches!(command, Command::StartRollout(_)) {
                let _ = original.apply(&command);
            }
        }
        let saved_at = original.registry.applied().revision();
        let mut moved = World { registry: round_trip(&original.registry), ..World::default() };
        let at = later(&original.registry);
        original.registry.skip(at);
        moved.registry.rebase_revisions(at).unwrap();
        prop_assert_eq!(&round_trip(&moved.registry), &moved.registry);
        for step in after {
            let command = step.command(&original.registry);
            prop_assert_eq!(&step.command(&moved.registry), &command);
            let expected = original.apply(&command);
            let response = moved.apply(&command);
            prop_assert_eq!(&moved.events, &original.events);
            if let Ok(Outcome::Registered { lease, .. }) = &response {
                prop_assert!(*lease > at.revision());
            }
            if let (Ok(Outcome::Shifted(there)), Ok(Outcome::Shifted(here)))
                | (Ok(Outcome::RolledBack(there)), Ok(Outcome::RolledBack(here))) = (&expected, &response)
            {
                prop_assert_eq!(here, there);
            }
            prop_assert_eq!(response.map(without_revisions), expected.map(without_revisions));
            prop_assert_eq!(moved.registry.services().len(), original.registry.services().len());
            for (old, new) in original.registry.services().zip(moved.registry.services()) {
                assert_same_except_view(old, new);
                let touched = old.revision() > at.revision();
                prop_assert!(touched || old.revision() <= saved_at);
                let expected = if touched { old.revision() } else { at.revision() };
                prop_assert_eq!(new.revision(), expected);
            }
        }
    }

    /// A restored registry never reuses the revisions of lost changes, and rejects a rollback to
    /// one.
    #[test]
    fn lost_revisions_are_not_used_again(
        before in vec(steps(), 0..30),
        lost in vec(steps(), 1..30),
        after in vec(steps(), 1..30),
    ) {
        let mut world = populated();
        for step in before {
            let command = step.command(&world.registry);
            let _ = world.apply(&command);
        }
        let saved = world.registry.clone();
        for step in lost {
            let command = step.command(&world.registry);
            let _ = world.apply(&command);
        }
        let (first, last) = (saved.applied().index + 1, world.registry.applied().index);
        world.registry = rebased(&saved);
        for step in after {
            let command = step.command(&world.registry);
            let _ = world.apply(&command);
        }
        let is_lost = |revision: Revision| (first..=last).contains(&revision.0);
        for found in world.registry.services() {
            prop_assert!(!is_lost(found.revision()) && !is_lost(found.route_revision()));
            prop_assert!(found.instances().all(|instance| !is_lost(instance.lease)));
            prop_assert!(found.history().all(|change| !is_lost(change.revision)));
            prop_assert!(found.groups().all(|group| !is_lost(group.created)));
            let request = rollback(found.name().as_str(), Undo::Since(Revision(last)));
            prop_assert!(world.registry.plan(&request).is_err());
        }
    }
}
