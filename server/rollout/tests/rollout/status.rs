//! Tests what a deploy's status tells an operator in each situation.

use std::time::Duration;

use trimtab_proto::v1::{
    ActionKind, Alarm, AlarmKind, DeployCondition, DeployStatus, MoveKind, Severity,
};
use trimtab_registry::policy::{FallbackPolicy, RoutePolicy};
use trimtab_registry::rollout::{Action, IgnoreRule, Plan};
use trimtab_rollout::status::{self, RollbackAdvice};

use crate::offers;
use crate::registry::{bake_for, canary, rollback, switch_to};
use crate::step_back::shipped;
use crate::world::{HEALTHY, Release, World, failing};

fn advice(status: &DeployStatus) -> Vec<String> {
    status.advice().map(ToString::to_string).collect()
}

/// Returns what an error rate alarm about v2 is told.
fn rollback_advice(world: &World) -> RollbackAdvice {
    let registry = &world.log.registry;
    let service = registry.service(&"s".parse().unwrap()).unwrap();
    status::rollback_advice(
        registry,
        service,
        &"v2".parse().unwrap(),
        None,
        &[],
        &Default::default(),
    )
}

fn error_alarm(affects_every_release: bool) -> Alarm {
    Alarm {
        kind: AlarmKind::HighErrorRate.into(),
        service: "s".to_owned(),
        message: "36% of requests failed".to_owned(),
        affects_every_release,
        ..Alarm::default()
    }
}

/// Asserts that the rollout's next move is of this kind, and happens about when the status says.
#[track_caller]
fn assert_prediction(world: &mut World, kind: MoveKind, stage: &str) {
    let next_move = world.status().next_move.unwrap();
    assert_eq!(next_move.kind(), kind, "{next_move:?}");

    let took = Duration::from_secs(world.run_to_next_stage().into());
    assert_eq!(world.stage(), stage);
    let error = took.abs_diff(next_move.due_in().unwrap());
    assert!(error <= Duration::from_secs(15), "{took:?}: {next_move:?}");
}

#[test]
fn healthy_rollout_says_where_it_is_and_what_comes_next() {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 2500");
    world.run(22);

    let status = world.status();
    assert_eq!(status.severity(), Severity::Unspecified);
    assert_eq!(
        status.paragraph(&status.progress),
        "at 25%, next 50% in 40 s. v2 has 25% of traffic, and v1 has 75%. To roll back to v1: \
         `trimtab rollback s v2`"
    );
    assert_prediction(&mut world, MoveKind::Advance, "progressing at 5000");
}

#[test]
fn next_move_is_predicted_on_the_way_down_and_back_up() {
    let mut world = shipped();
    assert_eq!(world.status().condition(), DeployCondition::Monitoring);

    world.shared_failures = |_| 0.1;
    world.run_until(|world| !world.status().problem.is_empty());
    assert_eq!(world.status().problem, "s is degraded");
    assert_prediction(&mut world, MoveKind::StepBack, "progressing at 9000");

    world.shared_failures = |_| 0.0;
    world.run(30);
    assert_eq!(world.status().condition(), DeployCondition::Recovering);
    assert_prediction(&mut world, MoveKind::Return, "completed at 10000");
}

#[test]
fn hold_is_predicted() {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 2500");
    world.log.remove("v2-0", None);
    world.run(90);

    assert_eq!(world.status().condition(), DeployCondition::Waiting);
    assert_prediction(&mut world, MoveKind::Hold, "held at 2500");
}

#[test]
fn old_release_that_looked_worse_for_a_moment_can_still_be_rolled_back_to() {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 2500");
    world.control = failing(0.1);
    world.run(40);
    assert!(matches!(
        rollback_advice(&world),
        RollbackAdvice::Unsafe(..)
    ));

    world.control = HEALTHY;
    world.run_to("completed at 10000");
    world.run(3_700);
    assert!(matches!(rollback_advice(&world), RollbackAdvice::Safe(_)));
}

#[test]
fn old_evidence_against_the_old_release_comes_with_the_rollback() {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 9000");
    world.control = failing(0.3);
    world.run_to("completed at 10000");
    assert!(matches!(
        rollback_advice(&world),
        RollbackAdvice::Unsafe(..)
    ));

    world.run(3_700);
    let advice = advice(&world.status_with(&[error_alarm(false)]));
    assert!(
        advice[0].starts_with("Rolling back may be unsafe"),
        "{advice:?}"
    );
    assert!(advice[0].ends_with("`trimtab rollback s v2`"), "{advice:?}");
}

#[test]
fn failing_old_release_is_never_the_first_choice() {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 2500");
    world.control = failing(0.3);
    world.run(30);

    let status = world.status();
    assert_eq!(status.problem, "v1 is doing worse than v2");
    let advice = advice(&status);
    assert!(advice[0].ends_with("promote s v2 --all`"), "{advice:?}");
    assert!(!advice.concat().contains("trimtab rollback"), "{advice:?}");
}

#[test]
fn held_bake_warns_about_a_small_old_release_like_the_alarm() {
    let mut world = World::with_history(4, HEALTHY);
    world.log.shift("s", canary("v2", 100));
    for id in ["v1-1", "v1-2", "v1-3"] {
        world.log.remove(id, None);
    }
    world.canary = failing(0.15);
    world.log.start(bake_for(600));
    world.run_to("held at 9000");

    let RollbackAdvice::Unsafe(warning, _) = rollback_advice(&world) else {
        panic!("{:?}", rollback_advice(&world));
    };
    assert!(warning.starts_with("Scale up s v1"), "{warning}");
    assert_eq!(
        advice(&world.status())[..2],
        [&warning, "To roll back anyway: `trimtab rollback s v2`"]
    );
}

#[test]
fn both_choices_are_offered_after_a_return() {
    let mut world = World::with_history(4, HEALTHY);
    world.log.shift("s", switch_to("v2"));
    let deployed = world.log.registry.applied().revision();
    world.log.start(bake_for(600));
    world.log.shift("s", switch_to("v1"));

    let status = world.status();
    offers::check(&world.log, &status);
    assert_eq!(
        advice(&status)[..2],
        [
            "If v2 is at fault: `trimtab rollback s v2`".to_owned(),
            format!("If v1 is at fault: `trimtab rollback s --to {deployed}`"),
        ]
    );
}

#[test]
fn automatic_step_back_is_not_a_return() {
    let mut world = shipped();
    world.shared_failures = |_| 0.1;
    world.run_to("progressing at 9000");
    // While the rollout is live, it would name the release.
    world.log.shift("s", switch_to("v1"));

    world.log.apply(&rollback(None));
}

#[test]
fn rollback_that_would_be_rejected_is_not_offered() {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 2500");
    world.log.empty("v1");

    let advice = advice(&world.status()).concat();
    assert!(advice.starts_with("Start instances of v1"), "{advice}");
    assert!(!advice.contains("trimtab rollback"), "{advice}");
    world.assert_status_contains("v1 has 75% but no ready instances");
}

#[test]
fn verdict_lists_every_step_back_and_the_total_harm() {
    let mut world = shipped();
    world.canary = failing(1.0);
    world.run_until(|world| world.stage().starts_with("rolled back"));

    let status = world.status();
    assert!(
        status.progress.starts_with("rolled back from 100%"),
        "{status:?}"
    );
    assert_eq!(status.traffic_summary, "All traffic went back to v1");
    world.assert_status_contains(
        "stepped back from 100% to 90%, then 50%, then 1%. What started it: with v2 at 100%",
    );

    // The first step back alone takes 15 s, at 20 requests per second.
    let total = status
        .reasons
        .last()
        .unwrap()
        .strip_prefix("Over the whole rollout, v2 failed ");
    let errors: u32 = total.unwrap().split(' ').next().unwrap().parse().unwrap();
    assert!((300..900).contains(&errors), "{status:?}");
}

#[test]
fn shared_outage_says_that_stepping_back_has_not_helped() {
    let mut world = shipped();
    world.shared_failures = |_| 0.36;
    world.run_to("progressing at 100");
    world.run(200);
    assert_eq!(
        world.status().problem,
        "s is degraded, and stepping back hasn't helped"
    );

    // At 1%, an alarm only sometimes has enough requests to say that v2 is failing too.
    let status = world.status_with(&[error_alarm(true)]);
    assert_eq!(
        world.status_with(&[error_alarm(false)]).problem,
        status.problem
    );
    assert_eq!(
        status.problem,
        "Every release of s is failing, and stepping back hasn't helped"
    );
    assert_eq!(
        status.traffic_summary,
        "v2 has 1% of traffic, and v1 has 99%"
    );
    assert!(advice(&status)[0].starts_with("Look for a shared dependency"));
}

#[test]
fn outage_in_the_baseline_still_comes_first() {
    let mut world = World::small(3, failing(0.36));
    world.canary = failing(0.36);
    world.run(30);

    let status = world.status_with(&[error_alarm(true)]);
    assert_eq!(status.condition(), DeployCondition::EveryReleaseFailing);
    let paragraph = status.paragraph("v2 at 1%");
    assert!(
        paragraph.starts_with("Every release of s is failing. v2 at 1%. "),
        "{paragraph}"
    );
}

#[test]
fn problem_that_has_cleared_is_no_longer_reported() {
    let mut world = World::with_history(3, HEALTHY);
    world.log.start(Plan {
        report_only: true,
        ..Plan::default()
    });
    world.run_to("completed at 10000");
    world.canary = failing(0.3);
    world.run(120);
    assert_eq!(world.status().severity(), Severity::Error);

    world.canary = HEALTHY;
    world.run(600);
    let status = world.status();
    assert_eq!(status.condition(), DeployCondition::Monitoring);
    assert!(status.reasons[0].starts_with("Earlier, "), "{status:?}");
}

#[test]
fn release_without_a_baseline_is_reported_as_unmonitored() {
    let mut world = World {
        requests_per_second: 0.06,
        ..World::new(Plan::default())
    };
    world.run_to("completed at 10000");
    world.assert_status_contains("the release isn't monitored");
    assert_eq!(world.status().next_move, None);

    let status = shipped().status();
    assert_eq!(status.next_move.unwrap().kind(), MoveKind::EndMonitoring);
    assert!(!status.reasons.concat().contains("monitored"));
}

#[test]
fn release_that_cannot_fall_back_is_not_promised_a_step_back() {
    let mut world = World::small(3, HEALTHY);
    world.log.set_policy(RoutePolicy {
        fallback: FallbackPolicy::None,
        ..RoutePolicy::default()
    });
    world.run_to("completed at 10000");
    assert_eq!(world.status().next_move, None);
}

#[test]
fn restart_without_data_keeps_the_other_options() {
    let plan = Plan {
        steps: vec![1_000, 5_000],
        step_seconds: 45,
        ignore: vec![IgnoreRule::scoped("success-rate", "GET /it's")],
        teardown_after_seconds: Some(1_800),
        ..Plan::default()
    };
    let mut world = World {
        requests_per_second: 0.0,
        ..World::new(plan)
    };
    world.run_to_verdict();

    let best = world.status().actions.remove(0).action.unwrap();
    assert_eq!(
        best.command,
        "trimtab rollout start s v2 --restart --if-no-data continue --steps 10%,50% --step-time \
         45s --teardown-after 30m --ignore 'success-rate:GET /it'\\''s'"
    );
}

#[test]
fn faulty_instance_is_drained_rather_than_rolled_back() {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 5000");
    world.canary = Release {
        has_dead_instance: true,
        ..HEALTHY
    };
    world.run_to_verdict();

    let best = world.status().actions.remove(0).action.unwrap();
    assert_eq!(
        (best.kind(), best.target.as_str()),
        (ActionKind::Drain, "v2-0")
    );
}

#[test]
fn rollback_covers_every_service() {
    let mut world = World::with_services(&["s", "t"], Plan::default());
    world.run_to("completed at 10000");
    assert_eq!(
        world.status().traffic_summary,
        "s v2 has all traffic; t v2 has all traffic"
    );
    world.assert_status_contains("To roll back to s v1, t v1: `trimtab rollout abort s v2`");
}

#[test]
fn replaced_rollout_gives_no_advice() {
    let mut world = World::small(3, HEALTHY);
    world.log.update_rollout(Action::PromoteAll);
    world.assert_status_contains("trimtab teardown s v1");

    world.log.shift("s", crate::registry::switch_to("v1"));
    let status = world.status_with(&[error_alarm(false)]);
    assert_eq!(status.traffic_summary, "v1 has all traffic");
    assert!(
        status.actions.is_empty() && status.problem.is_empty(),
        "{status:?}"
    );
}

#[test]
fn rollout_without_traffic_is_offered_a_restart_without_data() {
    let mut world = World {
        requests_per_second: 0.0,
        ..World::new(Plan::default())
    };
    world.run_to_verdict();
    world.assert_status_contains("--restart --if-no-data continue");
}

#[test]
fn service_can_be_rolled_back_after_another_has_moved_on() {
    let mut world = World::with_services(&["s", "t"], Plan::default());
    world.run_to("completed at 10000");
    world.log.shift("t", crate::registry::switch_to("v1"));

    let status = world.status_with(&[error_alarm(false)]);
    assert_eq!(status.problem, "s is degraded");
    assert!(
        advice(&status)[0].starts_with("If s v2 is the cause, roll back to s v1"),
        "{status:?}"
    );
}

#[test]
fn release_with_an_alarm_is_not_promoted_over_a_worse_one() {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 2500");
    world.control = failing(0.3);
    world.run(30);

    let alarm = Alarm {
        kind: AlarmKind::ReleaseHighLatency.into(),
        group: "v2".to_owned(),
        ..error_alarm(false)
    };
    let status = world.status_with(&[alarm]);
    assert_eq!(status.condition(), DeployCondition::ServiceDegraded);
    assert!(!advice(&status).concat().contains("--all"), "{status:?}");
}

#[test]
fn rolled_back_release_is_kept_while_the_service_fails() {
    let mut world = World::small(3, HEALTHY);
    world.run_to("progressing at 2500");
    world.log.update_rollout(Action::Abort);
    world.assert_status_contains("trimtab teardown s v2");

    let status = world.status_with(&[error_alarm(false)]);
    assert_eq!(
        advice(&status),
        ["s is still failing, so keep v2 running for now"]
    );
}
