//! Tests for instances that exit without draining.

use trimtab_load::rate::Fault;
use trimtab_proto::v1::SignalVerdict;
use trimtab_registry::instance::{DeclaredStatus, Metadata, SIDECAR_KEY};
use trimtab_registry::rollout::Plan;
use trimtab_rollout::finding::{Errors, Finding};

use crate::findings::{all, finding};
use crate::world::{HEALTHY, World, failing};

/// Runs for 40 minutes. Each `(group, number, period)` instance crashes every `period` seconds and
/// restarts 3 s later.
fn with_crashes(crashes: &[(&str, usize, u32)]) -> World {
    let mut world = World::small(3, HEALTHY);
    for second in 4..2_400 {
        for &(group, number, period) in crashes {
            match second % period {
                0 => world.log.remove(&format!("{group}-{number}"), Some(137)),
                3 => world.log.register("s", group, number),
                _ => {}
            }
        }
        world.run(1);
    }
    world
}

#[test]
fn crash_loop_is_rolled_back_with_its_count_and_exit_code() {
    for [a, b, c] in [[10, 10, 10], [60, 90, 120], [120, 120, 120]] {
        let world = with_crashes(&[("v2", 0, a), ("v2", 1, b), ("v2", 2, c)]);
        assert!(
            world.stage().starts_with("rolled back"),
            "{a}: {}",
            world.stage()
        );
        let signal = world.signal("restarts");
        assert_eq!(signal.verdict(), SignalVerdict::Fail);
        world.assert_reason(finding!(Finding::Restarts { instances, restarts, .. }
            if instances.len() == 3 && restarts.canary == signal.metrics[0].canary() as usize));
        world.assert_reason(finding!(Finding::Restarts {
            exit_code: Some(137),
            ..
        }));
    }
}

#[test]
fn verdict_has_no_data_for_restarts_behind_a_sidecar() {
    let mut world = World::with_history(3, HEALTHY);
    world.log.metadata = Metadata::new([(SIDECAR_KEY.into(), "true".into())].into()).unwrap();
    world.log.register_group("s", "v2");
    world.log.start(Plan::default());

    let stage = world.run_to_verdict();
    assert!(stage.starts_with("completed"), "{stage}");
    assert_eq!(world.signal("restarts").verdict(), SignalVerdict::Skipped);
    world.assert_message_contains("Not checked: responses, restarts");
}

#[test]
fn verdict_lists_crashes_before_the_errors_they_caused() {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 5000");
    world.log.remove("v2-0", Some(137));
    world.log.register("s", "v2", 0);
    world.canary = failing(0.3);

    assert_eq!(world.run_to_verdict(), "rolled back at 5000");
    world.assert_reason(|reason| {
        matches!(all(&reason.clauses)[..], [Finding::Restarts { instances, restarts, .. }, ..]
            if *instances == ["v2-0".parse().unwrap()] && restarts.canary == 1)
    });
    world.assert_reason(finding!(Finding::Errors(Errors::Overall {
        fault: Fault::Failure,
        ..
    })));
}

#[test]
fn crash_loop_of_one_instance_holds_the_rollout_and_is_reported() {
    let world = with_crashes(&[("v2", 1, 20)]);
    assert!(world.stage().starts_with("held"), "{}", world.stage());
    world.assert_reason(finding!(Finding::Restarts { instances, .. }
        if *instances == ["v2-1".parse().unwrap()]));
}

#[test]
fn restarts_in_both_releases_do_not_count_against_the_canary() {
    let world = with_crashes(&[("v2", 0, 70), ("v2", 1, 110), ("v1", 0, 80), ("v1", 2, 100)]);
    assert_eq!(world.stage(), "completed at 10000");
}

#[test]
fn single_crash_event_is_tolerated_even_across_instances() {
    for (instances, ended, away) in [(1, 1, 3), (1, 1, 50), (3, 2, 60)] {
        let mut world = World::small(instances, HEALTHY);
        world.run(400);
        (0..ended).for_each(|number| world.log.remove(&format!("v2-{number}"), Some(137)));
        world.run(away);
        (0..ended).for_each(|number| world.log.register("s", "v2", number));
        assert_eq!(
            world.run_to_verdict(),
            "completed at 10000",
            "{}",
            world.message()
        );
    }
}

/// Simulates `CrashLoopBackOff`: the Pod stays registered and restarts after 10 s, 20 s and so on.
#[test]
fn pods_in_crash_loop_backoff_are_rolled_back() {
    let mut world = World::small(2, HEALTHY);
    for round in 0..6 {
        let mut requests = 0.0;
        while requests < 120.0 && world.log.rollout().is_live() {
            requests += 20.0 * f64::from(world.log.rollout().share()) / 1e4;
            world.run(1);
        }
        for (status, seconds) in [
            (DeclaredStatus::Starting, 10 << round),
            (DeclaredStatus::Ready, 0),
        ] {
            world.log.status = status;
            (0..2).for_each(|number| world.log.register("s", "v2", number));
            world.run(seconds);
        }
    }
    assert!(
        world.stage().starts_with("rolled back"),
        "{}",
        world.stage()
    );
    world.assert_reason(finding!(Finding::CanaryGone {
        has_instances: true,
        ..
    }));
}
