//! Tests reverts, and the advice for deploys whose driver has its own way of going back.

use trimtab_proto::v1::{Alarm, AlarmKind, DeployCondition, DeployStatus};
use trimtab_registry::deploy::Driver;
use trimtab_registry::group::GroupState;
use trimtab_registry::instance::DeclaredStatus;
use trimtab_registry::rejection::{Rejection, RollbackBlocked};
use trimtab_registry::rollout::Plan;
use trimtab_rollout::status::{self, RollbackAdvice, way_back};

use crate::overload::error_rates;
use crate::registry::{Log, bake_for, canary, rollback, switch_to};
use crate::world::{HEALTHY, Release, World, failing};

/// Starts a revert from v1, which behaves like `control`, to `ready` of v2's 3 instances.
fn revert(control: Release, ready: usize) -> World {
    let mut world = World::with_history(3, control);
    for number in ready..3 {
        world.log.remove(&format!("v2-{number}"), None);
    }
    world.log.start(Plan {
        is_revert: true,
        ..Plan::default()
    });
    world
}

fn state(world: &World, group: &str) -> Option<GroupState> {
    let service = world.log.registry.services().next().unwrap();
    service.group_state(&group.parse().unwrap())
}

fn advice(status: &DeployStatus) -> Vec<String> {
    status.advice().map(ToString::to_string).collect()
}

fn alarm_advice(log: &Log) -> RollbackAdvice {
    let service = log.registry.services().next().unwrap();
    let (group, rates) = ("v2".parse().unwrap(), error_rates(Some(30)));
    status::rollback_advice(&log.registry, service, &group, None, &[], &rates)
}

#[test]
fn revert_starts_at_the_last_step_and_marks_the_release_that_it_replaces() {
    for (control, ready) in [
        (HEALTHY, 3),
        (failing(0.3), 3),
        (failing(1.0), 3),
        (failing(1.0), 2),
    ] {
        let mut world = revert(control, ready);
        assert_eq!(world.stage(), "progressing at 9000");
        assert_eq!(state(&world, "v1"), Some(GroupState::Active));

        let seconds = world.run_to_next_stage();
        assert_eq!(world.stage(), "completed at 10000");
        assert!(seconds <= 180, "{seconds} s");
        assert_eq!(state(&world, "v1"), Some(GroupState::RolledBack));
        assert!(!world.log.rollout().is_under_analysis());
    }
}

#[test]
fn revert_waits_for_a_ready_instance() {
    let mut world = World::with_history(3, failing(1.0));
    world.log.status = DeclaredStatus::Starting;
    world.log.empty("v2");
    world.log.register_group("s", "v2");
    world.log.start(Plan {
        is_revert: true,
        ..Plan::default()
    });
    assert_eq!(world.log.rollout().step(), None);

    world.log.status = DeclaredStatus::Ready;
    world.log.register("s", "v2", 3);
    world.run_to_next_stage();
    assert_eq!(world.stage(), "progressing at 9000");
}

#[test]
fn revert_that_no_longer_works_is_rolled_back() {
    // As at any step after the bake, a moderate error rate takes a minute to confirm.
    for (error_rate, seconds_max) in [(1.0, 45), (0.3, 75)] {
        let mut world = revert(HEALTHY, 3);
        world.canary = failing(error_rate);

        let seconds = world.run_to_next_stage();
        assert!(seconds <= seconds_max, "{seconds} s");
        assert!(world.run_to_verdict().starts_with("rolled back"));
        assert_eq!(state(&world, "v1"), Some(GroupState::Active));
    }
}

#[test]
fn nothing_undoes_a_revert_by_accident() {
    let mut world = revert(failing(0.5), 3);
    let alarms = [Alarm {
        kind: AlarmKind::HighErrorRate.into(),
        service: "s".to_owned(),
        ..Alarm::default()
    }];
    for _ in 0..5 {
        let advice = advice(&world.status_with(&alarms));
        assert!(!advice.concat().contains("rollback"), "{advice:?}");
        world.run(10);
    }

    for group in [None, Some("v1")] {
        let rejection = world.log.try_apply(&rollback(group)).unwrap_err();
        let Rejection::RollbackBlocked { cause, .. } = rejection else {
            panic!("{rejection}");
        };
        assert!(matches!(cause, RollbackBlocked::Reverting { .. }));
    }
    world.log.apply(&rollback(Some("v2")));
    assert_eq!(state(&world, "v2"), Some(GroupState::RolledBack));
}

#[test]
fn argo_goes_back_with_a_rollback_until_the_old_pods_are_gone() {
    let mut log = Log::new(&["s"], 3);
    log.driver = Some(Driver::Argo);
    log.shift("s", switch_to("v2"));
    log.start(bake_for(60));
    assert!(matches!(alarm_advice(&log), RollbackAdvice::Safe(_)));

    log.empty("v1");
    let expected = RollbackAdvice::Instead(way_back(Driver::Argo).to_owned(), None);
    assert_eq!(alarm_advice(&log), expected);
    let rejection = log.try_apply(&rollback(None)).unwrap_err();
    let Rejection::RollbackBlocked {
        choices, driver, ..
    } = rejection
    else {
        panic!("{rejection}");
    };
    assert_eq!((choices, driver), (Vec::new(), Some(Driver::Argo)));
}

#[test]
fn driver_ends_with_its_deploy() {
    let mut log = Log::new(&["s"], 3);
    log.driver = Some(Driver::ReplaceFleet);
    log.shift("s", canary("v2", 25));
    log.start(bake_for(60));
    let driver = |log: &Log| log.registry.services().next().unwrap().driver();
    assert_eq!(driver(&log), Some(Driver::ReplaceFleet));

    log.register_group("s", "v3");
    log.shift("s", canary("v3", 10));
    assert_eq!(driver(&log), None);
}

#[test]
fn failing_release_is_held_halfway_through_a_fleet() {
    let mut world = World::with_history(6, HEALTHY);
    world.log.driver = Some(Driver::ReplaceFleet);
    world.log.shift("s", canary("v2", 57));
    for id in ["v1-3", "v1-4", "v1-5", "v2-4", "v2-5"] {
        world.log.remove(id, None);
    }
    world.canary = failing(0.3);
    world.log.start(bake_for(600));
    assert_eq!(world.run_to_verdict(), "held at 5700");

    let status = world.status_given(&[], &error_rates(Some(17)));
    assert_eq!(status.condition(), DeployCondition::NewReleaseWorse);
    assert!(advice(&status)[0].ends_with("--back"), "{status:?}");
    assert!(!format!("{status:?}").contains("report-only"), "{status:?}");

    let RollbackAdvice::Instead(advice, None) = alarm_advice(&world.log) else {
        panic!("{:?}", alarm_advice(&world.log));
    };
    assert!(advice.ends_with("--back"), "{advice}");
}
