//! Tests for the restarts, notifications and step-back state that a rollout records.

use trimtab_registry::command::{
    Change, Command, ConfirmNotification, ExpireLeases, Rollback, RollbackTarget, SyncedInstance,
    Undo,
};
use trimtab_registry::instance::DeclaredStatus;
use trimtab_registry::rollout::NotificationKind::{Completed, Started, SteppedBack};
use trimtab_registry::rollout::{Action, Exit, Move};
use trimtab_registry::timestamp::Timestamp;

use crate::rollout::{start, update_rollout};
use crate::sources::{ready, set};
use crate::world::*;

impl World {
    fn restarts(&self) -> Vec<(String, Option<u32>)> {
        let restarts = self.rollout().canaries[0].restarts.clone().into_iter();
        restarts
            .map(|restart| (restart.instance.to_string(), restart.exit.code))
            .collect()
    }

    fn complete_rollout(&mut self) {
        (0..5).for_each(|_| self.apply_move(Move::Advance));
    }
}

#[test]
fn suspect_instance_counts_as_a_restart_unless_draining_or_revived() {
    let mut world = World::rolling_out();
    let (at, revision) = (world.rollout().started_at, world.rollout().revision);
    let leases = ["v2-0", "v2-1", "v2-2", "v3-0"].map(|id| world.lease("s", id));
    world
        .apply(&set_status(leases[2].clone(), DeclaredStatus::Draining))
        .unwrap();
    for (suspect, revive) in [
        (leases.to_vec(), Vec::new()),
        (Vec::new(), vec![leases[1].clone()]),
    ] {
        let request = ExpireLeases {
            suspect,
            revive,
            at,
            ..ExpireLeases::default()
        };
        world.apply(&expire_leases(request)).unwrap();
    }
    assert_eq!(world.restarts(), [("v2-0".to_owned(), None)]);
    assert_eq!(world.rollout().revision, revision);
}

#[test]
fn each_pod_exit_during_the_rollout_counts_once() {
    let mut world = World::default();
    let pods = |last_exit| {
        set(
            "k8s",
            "s",
            vec![
                ready("v1", "a"),
                SyncedInstance {
                    last_exit,
                    ..ready("v2", "b")
                },
            ],
        )
    };
    world.send(pods(None));
    world.apply(&start(&[("s", "v2")])).unwrap();
    let started = world.rollout().started_at.as_millis();
    for (millis, code, is_new) in [
        (started - 1, 1, false),
        (started + 1, 2, true),
        (started + 1, 2, false),
        (started + 2, 3, true),
    ] {
        assert_eq!(
            world
                .send(pods(Some(Exit {
                    at: Timestamp::from_millis(millis),
                    code: Some(code)
                })))
                .0,
            is_new
        );
    }
    assert_eq!(
        world.restarts(),
        [2, 3].map(|code| ("b".to_owned(), Some(code)))
    );
}

#[test]
fn step_back_after_shipping_restores_the_proportions_of_the_controls() {
    let mut world = World::with(&[("v0", 4), ("v1", 4), ("v2", 8)]);
    world
        .shift(weights(&[("v0", 2_000), ("v1", 8_000)]))
        .unwrap();
    world.apply(&start(&[("s", "v2")])).unwrap();
    world.complete_rollout();
    world.apply_move(Move::StepBack);
    assert_eq!(world.summary(), "progressing: v0=200 v1=800 v2=9000");
    world.apply_move(Move::RollBack);
    assert_eq!(world.summary(), "rolled back: v0=2000 v1=8000");
}

#[test]
fn rollback_without_a_group_changes_nothing_after_the_rollout_has_rolled_back() {
    let mut world = World::with(&[("v1", 4), ("v2", 4), ("v3", 4)]);
    world.apply(&start(&[("s", "v2")])).unwrap();
    world.complete_rollout();
    world.apply_move(Move::StepBack);
    world.apply_move(Move::RollBack);
    let targets = vec![RollbackTarget {
        service: "s".parse().unwrap(),
        undo: Undo::Group(None),
        expected: None,
    }];
    let change = Change::default();
    world
        .apply(&Command::Rollback(Rollback { targets, change }))
        .unwrap();
    assert_eq!(world.summary(), "rolled back: v1=10000");
}

#[test]
fn step_back_leads_to_the_first_step_and_is_undone_in_one_move() {
    let mut world = World::rolling_out();
    (0..3).for_each(|_| world.apply_move(Move::Advance));
    let bake = world.summary();
    world.rejected(&world.move_to(Move::Return));
    world.apply_move(Move::StepBack);
    assert_eq!(
        (world.rollout().step(), world.rollout().stepped_back_from()),
        (Some(0), Some(3))
    );
    world.rejected(&world.move_to(Move::StepBack));
    world.apply_move(Move::Return);
    assert_eq!(
        (world.summary(), world.rollout().stepped_back_from()),
        (bake, None)
    );
}

#[test]
fn rollback_remembers_where_the_step_back_began() {
    let mut world = World::rolling_out();
    (0..3).for_each(|_| world.apply_move(Move::Advance));
    world.apply_move(Move::StepBack);
    world.apply_move(Move::RollBack);
    assert_eq!(world.rollout().stepped_back_from(), Some(3));
}

#[test]
fn operator_decision_prevents_stepping_back() {
    let mut world = World::rolling_out();
    world.apply(&update_rollout(Action::PromoteAll)).unwrap();
    world.rejected(&world.move_to(Move::StepBack));

    let mut world = World::rolling_out();
    world.complete_rollout();
    let late = world.move_to(Move::StepBack);
    world.shift(canary("v3", 100)).unwrap();
    world.rejected(&late);
    assert!(!world.rollout().is_open());
}

#[test]
fn notifications_stay_until_they_are_confirmed() {
    let mut world = World::rolling_out();
    world.complete_rollout();
    world.apply_move(Move::StepBack);
    let kinds = |world: &World| {
        Vec::from_iter(
            world
                .rollout()
                .notifications
                .iter()
                .map(|change| change.kind),
        )
    };
    assert_eq!(kinds(&world), [Started, Completed, SteppedBack]);
    let (id, revision) = (
        world.rollout().id,
        world.rollout().notifications[1].revision,
    );
    world
        .apply(&Command::ConfirmNotification(ConfirmNotification {
            id,
            revision,
        }))
        .unwrap();
    assert_eq!(kinds(&world), [SteppedBack]);
}
