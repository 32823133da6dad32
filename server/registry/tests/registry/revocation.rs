//! Tests for identity revocation and the cluster history.

use std::time::Duration;

use trimtab_registry::command::{Command, Revoke, RevokeAction};
use trimtab_registry::event::Event;
use trimtab_registry::instance::{InstanceSpec, Status};
use trimtab_registry::limits::{HISTORY_MAX, REVOKED_MAX};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::Rejection;
use trimtab_registry::rollout::{Action, Move};
use trimtab_registry::text::Identity;

use crate::properties::round_trip;
use crate::rollout::{start_request, update_rollout};
use crate::world::*;

const CART: &str = "spiffe://trimtab/service/cart";

#[test]
fn identity_is_revoked_until_it_is_restored() {
    let mut world = World::default();
    for (restore, changed) in [(true, false), (false, true), (false, false)] {
        let outcome = world.apply(&revoke(CART, restore));
        let removed = Vec::new();
        assert_eq!(
            outcome,
            Ok(Outcome::Revoked {
                changed,
                removed,
                rollouts: Vec::new()
            })
        );
    }
    let restored = round_trip(&world.registry);
    let revoked: Vec<_> = restored.revoked().iter().collect();
    let [(identity, change)] = revoked[..] else {
        panic!("{revoked:?}");
    };
    assert_eq!(identity.as_str(), CART);
    assert_eq!(
        change.author.identity.as_str(),
        "spiffe://trimtab/operator/ann"
    );
    world.apply(&revoke(CART, true)).unwrap();
    assert!(world.registry.revoked().is_empty());
    let descriptions = world
        .registry
        .cluster_changes()
        .map(|change| change.description.clone());
    let expected = [format!("restore {CART}"), format!("revoke {CART}")];
    assert_eq!(descriptions.collect::<Vec<_>>(), expected);
}

#[test]
fn revoking_an_identity_removes_its_instances() {
    let mut world = World::with(&[("v1", 2)]);
    let register_as = |identity: &str, id: &str| {
        let registered_by = Identity::parse(identity).unwrap();
        let spec = InstanceSpec {
            registered_by,
            ..spec("v1", id)
        };
        register_spec("s", spec)
    };
    world.apply(&register_as("dns:a.corp,b.corp", "a")).unwrap();
    let lease = world.lease("s", "a");
    world.apply(&register_as(CART, "b")).unwrap();

    let outcome = world.apply(&revoke("dns:b.corp", false));
    let (changed, removed) = (true, vec![lease]);
    assert_eq!(
        outcome,
        Ok(Outcome::Revoked {
            changed,
            removed,
            rollouts: Vec::new()
        })
    );
    assert_eq!(world.status("s", "a"), None);
    assert_eq!(world.status("s", "b"), Some(Status::Ready));
    let rejected = world.rejected(&register_as("dns:a.corp,b.corp", "a"));
    assert!(matches!(rejected, Rejection::Revoked(_)), "{rejected}");
}

#[test]
fn revoked_operator_changes_nothing_and_cannot_restore_itself() {
    const ANN: &str = "spiffe://trimtab/operator/ann";
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    let mut by_ann = change();
    by_ann.author.identity = Identity::parse(ANN).unwrap();
    let mut by_bob = revoke(ANN, false);
    if let Command::Revoke(request) = &mut by_bob {
        request.change = change();
    }
    world.apply(&by_bob).unwrap();
    for rejected in [revoke(ANN, true), teardown("s", "v2", by_ann)] {
        let rejected = world.rejected(&rejected);
        assert!(matches!(rejected, Rejection::Revoked(_)), "{rejected}");
    }
    assert_eq!(world.registry.revoked().len(), 1);
}

#[test]
fn operator_cannot_revoke_their_own_identity() {
    let mut world = World::default();
    let rejected = world.rejected(&revoke_all(&[CART, "spiffe://trimtab/operator/ann"], false));
    assert!(matches!(rejected, Rejection::OwnIdentity(_)), "{rejected}");
    assert!(world.registry.revoked().is_empty());
}

#[test]
fn revoked_identities_and_their_history_are_bounded() {
    let mut world = World::default();
    for number in 0..REVOKED_MAX {
        world
            .apply(&revoke(&format!("{CART}-{number}"), false))
            .unwrap();
    }
    let rejected = world.rejected(&revoke(CART, false));
    assert!(matches!(rejected, Rejection::Full { .. }), "{rejected}");
    assert_eq!(world.registry.revoked().len(), REVOKED_MAX);
    assert_eq!(world.registry.cluster_changes().count(), HISTORY_MAX);
}

#[test]
fn attacker_cannot_avoid_revocation_by_filling_the_list() {
    const EVE: &str = "spiffe://trimtab/operator/eve";
    let mut by_eve = change();
    by_eve.author.identity = Identity::parse(EVE).unwrap();
    let mut world = World::default();
    for number in 0..REVOKED_MAX {
        let Command::Revoke(request) = revoke(&format!("{CART}-{number}"), false) else {
            unreachable!()
        };
        let change = by_eve.clone();
        let command = Command::Revoke(Revoke { change, ..request });
        world.apply(&command).unwrap();
    }
    let rejected = world.rejected(&revoke(CART, false));
    assert!(matches!(rejected, Rejection::Full { .. }), "{rejected}");
    for identity in [EVE, CART] {
        world.apply(&revoke(identity, false)).unwrap();
        assert!(world.registry.revoked().contains_key(identity));
    }
    let newest = format!("{CART}-{}", REVOKED_MAX - 1);
    assert!(!world.registry.revoked().contains_key(&*newest));
    assert_eq!(world.registry.revoked().len(), REVOKED_MAX);
}

#[test]
fn each_change_has_an_event_even_if_its_history_is_full() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    let identities: Vec<String> = (0..2 * HISTORY_MAX)
        .map(|number| format!("{CART}-{number}"))
        .collect();
    let identities: Vec<&str> = identities.iter().map(String::as_str).collect();
    let mut changes = |command: &Command| {
        let applied = world.registry.apply(world.next(), command);
        let is_change =
            |event: &&Event| matches!(event, Event::ClusterChanged(_) | Event::RouteChanged(_));
        applied.events.iter().filter(is_change).count()
    };
    assert_eq!(changes(&revoke_all(&identities, false)), identities.len());
    let switch = shift(vec![to("s", switch("v2"))], change());
    assert_eq!(changes(&switch), 1);
}

#[test]
fn removed_services_are_recorded_in_cluster_history() {
    let mut world = World::with(&[("v1", 1)]);
    world.apply(&teardown("s", "v1", forced())).unwrap();
    world.add_instances("unused", "v1", 1);
    let lease = world.lease("unused", "v1-0");
    world.apply(&deregister(lease)).unwrap();
    world.apply(&forget(&["unused", "unknown"])).unwrap();
    let descriptions = world
        .registry
        .cluster_changes()
        .map(|change| &*change.description);
    assert_eq!(
        descriptions.collect::<Vec<_>>(),
        ["forget unused", "end service s"]
    );
}

/// Changes the revocation of [`CART`] after `seconds`, and returns its cutoff on the same scale.
fn cutoff_after(world: &mut World, action: RevokeAction, seconds: u64) -> Option<u64> {
    let mut request = Revoke {
        identities: vec![Identity::parse(CART).unwrap()],
        action,
        change: change(),
    };
    request.change.at = change().at.saturating_add(Duration::from_secs(seconds));
    world.apply(&Command::Revoke(request)).unwrap();

    let cutoff = *round_trip(&world.registry).restored().get(CART)?;
    Some(cutoff.saturating_duration_since(change().at).as_secs())
}

#[test]
fn restore_allows_for_backdating_but_never_reaches_back_to_the_revocation() {
    for (restored_after, expected) in [(0, 1), (60, 1), (3_600, 3_300)] {
        let mut world = World::default();
        cutoff_after(&mut world, RevokeAction::Revoke, 0);
        let cutoff = cutoff_after(&mut world, RevokeAction::Restore, restored_after);
        assert_eq!(cutoff, Some(expected));
        assert!(world.registry.revoked().is_empty());
    }
}

#[test]
fn undoing_a_mistake_keeps_an_earlier_leak_revoked() {
    let mut world = World::default();
    cutoff_after(&mut world, RevokeAction::Revoke, 0);
    cutoff_after(&mut world, RevokeAction::Restore, 10);

    cutoff_after(&mut world, RevokeAction::Revoke, 1_000);
    assert_eq!(cutoff_after(&mut world, RevokeAction::Undo, 1_010), Some(1));
    assert!(world.registry.revoked().is_empty());
    assert_eq!(cutoff_after(&mut world, RevokeAction::Undo, 1_020), Some(1));

    let forced = Revoke {
        identities: vec![Identity::parse(CART).unwrap()],
        action: RevokeAction::Undo,
        change: forced(),
    };
    world.apply(&Command::Revoke(forced)).unwrap();
    assert!(world.registry.restored().is_empty());
}

const DEPLOYER: &str = "spiffe://trimtab/deployer/s";

fn started_by_deployer() -> World {
    let mut world = World::with(&[("v1", 4), ("v2", 4)]);
    let mut request = start_request(&[("s", "v2")]);
    request.plan.teardown_after_seconds = Some(60);
    request.change.author.identity = Identity::parse(DEPLOYER).unwrap();
    world.apply(&Command::StartRollout(request)).unwrap();
    world
}

#[test]
fn revoked_deployers_rollout_stops_advancing_but_can_roll_back() {
    let mut world = started_by_deployer();
    world.apply(&revoke(CART, false)).unwrap();
    assert_eq!(world.summary(), "progressing: v1=9900 v2=100");

    let Ok(Outcome::Revoked { rollouts, .. }) = world.apply(&revoke(DEPLOYER, false)) else {
        panic!("not revoked");
    };
    assert_eq!(rollouts, [world.rollout()]);
    for to in [Move::Advance, Move::Continue] {
        world.rejected(&world.move_to(to));
    }
    world.apply_move(Move::RollBack);
    assert_eq!(world.summary(), "rolled back: v1=10000");
}

#[test]
fn revoked_deployers_rollout_never_tears_down_the_old_release() {
    let mut shipped = started_by_deployer();
    shipped.apply(&update_rollout(Action::PromoteAll)).unwrap();
    assert!(shipped.rollout().awaits_teardown);
    shipped.apply(&revoke(DEPLOYER, false)).unwrap();
    assert!(!shipped.rollout().awaits_teardown);

    let mut live = started_by_deployer();
    live.apply(&revoke(DEPLOYER, false)).unwrap();
    live.apply(&update_rollout(Action::PromoteAll)).unwrap();
    assert!(!live.rollout().awaits_teardown);
}

#[test]
fn revoked_deployers_rollout_can_still_step_back_from_full_traffic() {
    let mut world = started_by_deployer();
    while !world.rollout().has_all_traffic() {
        world.apply_move(Move::Advance);
    }

    world.apply(&revoke(DEPLOYER, false)).unwrap();
    world.apply_move(Move::StepBack);
    assert!(!world.rollout().has_all_traffic());
}
