//! Tests the action and Events chosen for each Rollout state.

use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;
use trimtab_proto::v1::{
    Alarm, AlarmKind, ChangeKind, Deploy, DeployStatus, GroupStatus, GroupWeight, Instance,
    InstanceDetail, InstanceOrigin, InstanceStatus, Rollout, RolloutPlan, RolloutTarget, Route,
    RouteChange, ServiceTotals, StepBack,
};

use super::*;
use crate::argo::object::Spec;
use crate::argo::revert::LastDeploy;

const PAUSE: &str = "this pause";
const ID: u64 = 7;

/// A Rollout that starts out paused, with three ready Pods each in `old` and `new`.
struct Case {
    argo: Releases,
    service: ServiceState,
}

fn release(group: &str) -> Release {
    Release {
        group: group.to_owned(),
        ready: 3,
    }
}

/// Returns a case in which `new` receives `percent` of traffic.
fn at(percent: u32) -> Case {
    let origin = InstanceOrigin {
        source: "east".to_owned(),
        namespace: "shop".to_owned(),
        workload: "rollout/catalog".to_owned(),
    };
    let mut service = ServiceState::default();
    let mut route = Route::default();
    for (group, percent) in [("old", 100 - percent), ("new", percent)] {
        let (group, status) = (group.to_owned(), InstanceStatus::Ready.into());
        route.weights.extend((percent > 0).then(|| GroupWeight {
            group: group.clone(),
            basis_points: percent * 100,
        }));
        service.status.groups.push(GroupStatus {
            name: group.clone(),
            ready: 3,
            ..GroupStatus::default()
        });
        service.status.instances.push(InstanceDetail {
            instance: Some(Instance {
                group,
                status,
                ..Instance::default()
            }),
            origin: Some(origin.clone()),
            ..InstanceDetail::default()
        });
    }
    service.status.route = Some(route);
    let argo = Releases {
        service: "catalog".to_owned(),
        origin,
        stable: release("old"),
        new: release("new"),
        hashes: [("old", "old-hash"), ("new", "new-hash")]
            .map(|(group, hash)| (group.to_owned(), hash.to_owned()))
            .into(),
        replicas: 3,
        is_aborted: false,
        is_paused_by_user: false,
        is_finishing: false,
        pause_ahead: None,
        pause: Some(PAUSE.to_owned()),
        plan: Ok(RolloutPlan::default()),
    };
    Case { argo, service }
}

impl Case {
    fn with(mut self, state: RolloutState) -> Self {
        let target = RolloutTarget {
            canary: "new".to_owned(),
            controls: vec!["old".to_owned()],
            can_roll_back: true,
            ..RolloutTarget::default()
        };
        let plan = RolloutPlan {
            teardown_after: Some(Default::default()),
            ..RolloutPlan::default()
        };
        self.service.rollouts = vec![Rollout {
            id: ID,
            state: state.into(),
            reason: PAUSE.to_owned(),
            targets: vec![target],
            plan: Some(plan),
            teardown_in: (state == RolloutState::Completed).then(Default::default),
            ..Rollout::default()
        }];
        self
    }

    fn status(&mut self) -> &mut DeployStatus {
        self.service.rollouts[0].status.get_or_insert_default()
    }

    /// Clears Argo's pause and sets its stable and new releases.
    fn moved_to(mut self, stable: &str, new: &str) -> Self {
        (self.argo.stable, self.argo.new, self.argo.pause) = (release(stable), release(new), None);
        self
    }

    #[track_caller]
    fn expect(&self, action: Option<Action>, reasons: &[&str]) {
        let decision = decide(&self.argo, &self.service);
        assert_eq!(decision.action, action);
        assert_eq!(
            Vec::from_iter(decision.events.iter().map(|event| event.reason)),
            reasons
        );
    }
}

#[test]
fn good_release_resumes_argo_only_after_the_teardown() {
    at(0).moved_to("old", "new").expect(None, &[]);
    at(0).expect(Some(Action::Start(Box::default())), &[]);
    at(0)
        .with(RolloutState::Starting)
        .expect(None, &["Starting"]);
    at(50)
        .with(RolloutState::Progressing)
        .expect(None, &["Step"]);
    at(50).with(RolloutState::Held).expect(None, &["Held"]);
    let mut case = at(100).with(RolloutState::Completed);
    case.service.route_age = Duration::MAX;
    case.expect(None, &["Completed"]);
    case.service.status.groups[0].set_state(GroupState::Retiring);
    case.expect(Some(Action::ResumeArgo), &["Completed"]);
    case.moved_to("new", "new").expect(None, &["Completed"]);
}

#[test]
fn bad_release_aborts_argo_and_only_a_new_pause_retries_it() {
    let mut case = at(0).with(RolloutState::RolledBack);
    case.expect(Some(Action::AbortArgo), &["RolledBack"]);
    case.argo.pause = Some("a later pause".to_owned());
    case.expect(Some(Action::Start(Box::default())), &[]);
}

#[test]
fn release_that_degrades_after_completing_gets_a_warning() {
    let mut case = at(100).with(RolloutState::Completed);
    case.status().set_severity(Severity::Error);
    case.status().problem = "catalog is degraded".to_owned();

    let [event] = &decide(&case.argo, &case.service).events[..] else {
        panic!("expected one Event");
    };
    assert!(event.is_warning && event.reason == "Degraded", "{event:?}");
    assert!(
        event.message.starts_with("catalog is degraded. "),
        "{event:?}"
    );
}

#[test]
fn each_step_back_has_its_own_event() {
    let mut case = at(50).with(RolloutState::Progressing);
    let steps = (ID..).zip([(100, 90), (90, 50), (50, 1), (50, 1)]);
    case.status().steps_back = Vec::from_iter(steps.map(|(revision, (from, to))| StepBack {
        revision,
        from_basis_points: 100 * from,
        to_basis_points: 100 * to,
        reason: "errors rose".to_owned(),
    }));

    let mut events = decide(&case.argo, &case.service).events;
    events.retain(|event| event.reason == "SteppedBack");
    let expected = ["100% to 90%", "90% to 50%", "50% to 1%", "50% to 1%"]
        .map(|shares| format!("new stepped back from {shares}: errors rose"));
    assert!(
        events.iter().map(|event| &event.message).eq(&expected),
        "{events:?}"
    );
    assert_ne!(events[2].key, events[3].key);
}

#[test]
fn traffic_follows_abort_revert_and_promotion() {
    for (percent, state, reason) in [
        (50, RolloutState::Progressing, "Step"),
        (100, RolloutState::Completed, "Completed"),
    ] {
        let case = |new| at(percent).with(state).moved_to("old", new);
        case("old").expect(Some(Action::RollBack(ID)), &[]);
        let mut aborted = case("new");
        aborted.argo.is_aborted = true;
        aborted.expect(Some(Action::RollBack(ID)), &[reason]);
    }
    at(50)
        .with(RolloutState::Held)
        .moved_to("new", "new")
        .expect(Some(Action::Promote(ID)), &["Held"]);
}

#[test]
fn third_image_is_compared_with_the_last_release_that_has_shipped() {
    let unfinished = at(50).with(RolloutState::Progressing);
    (unfinished.moved_to("old", "third")).expect(Some(Action::RollBack(ID)), &[]);

    let make_stable = || Some(Action::MakeStable("new-hash".to_owned()));
    at(100).moved_to("old", "third").expect(make_stable(), &[]);
    let mut completed = at(100)
        .with(RolloutState::Completed)
        .moved_to("old", "third");
    completed.expect(make_stable(), &[]);
    completed.argo.stable.ready = 0;
    completed.expect(make_stable(), &[]);
    let mut completed = completed.moved_to("new", "third");
    completed.expect(None, &[]);
    completed.argo.pause = Some("a later pause".to_owned());
    completed.expect(Some(Action::Start(Box::default())), &[]);
}

#[test]
fn switch_to_stable_waits_for_ready_pods_even_after_teardown() {
    let mut case = at(100)
        .with(RolloutState::Completed)
        .moved_to("old", "third");
    // The commit landed while the controller was down, so Argo deleted the shipped release's Pods.
    case.argo.hashes.remove("new");
    case.service.rollouts[0].targets[0].can_roll_back = false;
    case.service.status.groups[0].ready = 1;
    case.expect(None, &["Waiting"]);
    case.service.status.groups[0].set_state(GroupState::Retiring);
    case.expect(Some(Action::SwitchToStable), &[]);
    case.argo.stable.ready = 0;
    case.argo.pause = Some(PAUSE.to_owned());
    case.expect(None, &["StableNotReady"]);
}

#[test]
fn switch_to_a_small_stable_release_must_not_fail_more_requests() {
    for (new_percent, ready, errors, switches) in [
        (100, 2, Some(100), true),
        (100, 2, Some(10), false),
        (100, 2, None, false),
        (100, 0, Some(100), false),
        (25, 1, None, true),
    ] {
        let mut case = at(new_percent).moved_to("old", "old");
        case.service.status.groups[0].ready = ready;
        case.service.status.totals = errors.map(|errors| ServiceTotals {
            requests: 100,
            errors,
            ..ServiceTotals::default()
        });

        if switches {
            case.expect(Some(Action::SwitchToStable), &[]);
        } else {
            case.expect(None, &["Waiting"]);
        }
    }
}

#[test]
fn deployment_keeps_traffic_until_rollout_pods_are_ready() {
    let mut case = at(0).moved_to("new", "new");
    case.service.status.instances[0]
        .origin
        .as_mut()
        .unwrap()
        .workload = "deployment/catalog".to_owned();
    case.expect(Some(Action::SwitchToStable), &[]);
    case.service.status.groups[1].ready = 2;
    case.expect(None, &["Waiting"]);
    case.service.status.groups[0].ready = 0;
    case.expect(Some(Action::SwitchToStable), &[]);
}

#[test]
fn manual_switch_leads_to_teardown_unless_blocked() {
    let mut case = at(100);
    case.expect(None, &["NotAnalyzed"]);
    case.service.route_age = TEARDOWN_AFTER;
    case.expect(Some(Action::TearDownStable), &[]);
    case.service.status.alarms.push(Alarm {
        severity: Severity::Critical.into(),
        ..Alarm::default()
    });
    case.expect(None, &["ActionRequired"]);

    case.service.status.alarms.clear();
    let mut case = case.with(RolloutState::Completed);
    case.service.rollouts[0].teardown_in = None;
    case.expect(None, &["Completed", "ActionRequired"]);
    at(30)
        .with(RolloutState::TakenOver)
        .expect(None, &["TakenOver", "ActionRequired"]);
}

#[test]
fn forced_switch_to_an_unproven_release_asks_for_a_verdict() {
    let mut case = at(100).with(RolloutState::TakenOver);
    case.service.route_age = TEARDOWN_AFTER;
    let deploy = |analysis: DeployAnalysis| Deploy {
        analysis: analysis.into(),
        ..Deploy::default()
    };

    case.service.status.deploy = Some(deploy(DeployAnalysis::Stopped));
    case.expect(None, &["TakenOver", "ActionRequired"]);
    case.service.status.deploy = Some(deploy(DeployAnalysis::Passed));
    case.expect(Some(Action::TearDownStable), &["TakenOver"]);
}

#[test]
fn service_with_foreign_instances_is_not_managed() {
    let own = at(0).argo.origin;
    let other = || "rollout/other".to_owned();
    for origin in [
        None,
        Some(InstanceOrigin {
            source: other(),
            ..own.clone()
        }),
        Some(InstanceOrigin {
            namespace: other(),
            ..own.clone()
        }),
        Some(InstanceOrigin {
            workload: other(),
            ..own
        }),
    ] {
        let mut case = at(0);
        case.service.status.instances[0].origin = origin;
        case.expect(None, &["NotManaged"]);
    }
}

#[test]
fn annotation_accepts_only_plan_flags() {
    let spec: Spec =
        serde_json::from_value(json!({ "strategy": { "canary": { "stableService": "a" } } }))
            .unwrap();
    let plan = spec
        .plan("--steps 10%,50% --ignore 'success-rate:GET /old'")
        .unwrap();
    assert_eq!(plan.ignore[0].scope, "GET /old");
    assert_eq!(
        (plan.allow_bypass, plan.teardown_after()),
        (true, Some(TEARDOWN_AFTER))
    );
    for wrong in ["--check ./run", "--help", "--bake soon", "cart=v1", "'"] {
        let mut case = at(0);
        case.argo.plan = spec.plan(wrong);
        case.expect(None, &["InvalidPlan"]);
        case.with(RolloutState::RolledBack)
            .expect(Some(Action::AbortArgo), &["RolledBack", "InvalidPlan"]);
    }
}

#[test]
fn rollback_before_or_after_the_pause_is_kept() {
    let mut case = at(0);
    case.service.status.groups[1].set_state(GroupState::RolledBack);
    case.expect(None, &["ActionRequired"]);
    let mut case = case.with(RolloutState::RolledBack).moved_to("old", "new");
    case.expect(None, &[]);
    case.argo.is_finishing = true;
    case.expect(Some(Action::AbortArgo), &[]);
}

#[test]
fn user_pause_blocks_progress() {
    let mut case = at(0);
    case.argo.is_paused_by_user = true;
    case.expect(None, &[]);
    let case = case.with(RolloutState::Progressing);
    case.expect(Some(Action::Pause(ID)), &["Step"]);
    let case = case.with(RolloutState::Paused);
    case.expect(None, &["Paused"]);
    let message = &decide(&case.argo, &case.service).events[0].message;
    assert!(message.contains("set spec.paused to false"), "{message}");
}

/// Returns a case in which `old` replaced `new` some minutes ago, and Argo is bringing `new` back.
fn reverting(minutes: u64) -> Case {
    let mut case = at(0);
    case.argo.hashes.insert("new".to_owned(), "new".to_owned());
    case.service.last_deploy = Some(LastDeploy {
        replaced: "new".to_owned(),
        age: Duration::from_secs(60 * minutes),
    });
    case
}

fn start(is_revert: bool) -> Option<Action> {
    Some(Action::Start(Box::new(RolloutPlan {
        is_revert,
        ..RolloutPlan::default()
    })))
}

#[test]
fn only_a_revert_during_an_incident_skips_steps() {
    reverting(59).expect(start(true), &[]);

    let mut late = reverting(61);
    late.expect(start(false), &[]);
    late.service.status.alarms.push(Alarm {
        kind: AlarmKind::HighErrorRate.into(),
        ..Alarm::default()
    });
    late.expect(start(true), &[]);

    let mut rebuilt = reverting(1);
    rebuilt.argo.hashes.insert("new".into(), "other".into());
    rebuilt.expect(start(false), &[]);

    let mut rolled_back = reverting(1).with(RolloutState::RolledBack);
    rolled_back.service.status.groups[1].set_state(GroupState::RolledBack);
    rolled_back.expect(Some(Action::AbortArgo), &["RolledBack"]);
    rolled_back.argo.pause = Some("a later pause".to_owned());
    rolled_back.expect(start(false), &[]);
}

#[test]
fn revert_does_not_wait_for_a_pending_pod_if_more_requests_are_failing_now() {
    let mut case = reverting(1).moved_to("old", "new");
    case.argo.pause_ahead = Some(1);
    case.service.status.groups[1].ready = 2;
    let totals = |errors| ServiceTotals {
        requests: 100,
        errors,
        ..ServiceTotals::default()
    };

    case.service.status.totals = Some(totals(10));
    case.expect(None, &["Waiting"]);
    case.service.status.totals = Some(totals(50));
    case.expect(Some(Action::SkipToPause(1)), &[]);

    // After `promote --full`, Argo never pauses.
    (case.argo.pause_ahead, case.argo.is_finishing) = (None, true);
    case.expect(start(true), &[]);
}

#[test]
fn argo_resumes_as_soon_as_a_revert_passes() {
    let mut case = at(100).with(RolloutState::Completed);
    case.service.status.groups[0].set_state(GroupState::RolledBack);
    case.expect(Some(Action::ResumeArgo), &["Completed"]);
}

#[test]
fn release_that_argo_abandons_is_torn_down_unless_it_is_the_fallback() {
    let mut case = at(100).moved_to("new", "new");
    case.service.status.groups[0].set_state(GroupState::Standby);
    case.expect(Some(Action::TearDownAbandoned("old".to_owned())), &[]);

    case.service.status.groups[1].ready = 0;
    case.expect(None, &[]);
}

#[test]
fn last_deploy_is_read_from_the_history() {
    let route = |weights: &[(&str, u32)]| Route {
        weights: Vec::from_iter(weights.iter().map(|&(group, percent)| GroupWeight {
            group: group.to_owned(),
            basis_points: 100 * percent,
        })),
        ..Route::default()
    };
    // The changes are a minute apart, and the last was a minute ago.
    let last_deploy = |steps: &[(ChangeKind, &[(&str, u32)])]| {
        let at = |minute: usize| UNIX_EPOCH + Duration::from_secs(60 * minute as u64);
        let mut before = route(&[("v41", 100)]);
        let mut history = Vec::new();
        for (minute, (kind, weights)) in steps.iter().enumerate() {
            let change = RouteChange {
                at: Some(at(minute).into()),
                kind: (*kind).into(),
                before: Some(std::mem::replace(&mut before, route(weights))),
                after: Some(route(weights)),
                ..RouteChange::default()
            };
            history.insert(0, change);
        }
        let found = LastDeploy::find(&history, at(steps.len()))?;
        Some((found.replaced, found.age.as_secs() / 60))
    };

    let canary = (ChangeKind::Canary, &[("v41", 10), ("v42", 90)][..]);
    let shipped = (ChangeKind::Switch, &[("v42", 100)][..]);
    assert_eq!(last_deploy(&[canary]), None);
    assert_eq!(last_deploy(&[canary, shipped]), Some(("v41".into(), 1)));
    assert_eq!(last_deploy(&[shipped]), Some(("v41".into(), 1)));

    let next = (ChangeKind::Canary, &[("v42", 99), ("v43", 1)][..]);
    let undone = (ChangeKind::Rollback, &[("v42", 100)][..]);
    let history = [shipped, next, undone];
    assert_eq!(last_deploy(&history), Some(("v41".into(), 3)));

    let forced_back = (ChangeKind::Switch, &[("v41", 100)][..]);
    assert_eq!(last_deploy(&[shipped, forced_back]), None);
}
