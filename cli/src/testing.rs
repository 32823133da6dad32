//! Service and rollout fixtures for rendering tests.

use std::time::{Duration, SystemTime};

use trimtab_proto::v1::{
    Action, ActionKind, Alarm, CanaryAnalysis, DeployStatus, DescribeResponse, GroupState,
    GroupStatus, GroupWeight, Metric, MetricUnit, Rollout, RolloutPlan, RolloutState,
    RolloutTarget, Route, SignalResult, SignalVerdict, SuggestedAction,
};

pub(crate) fn group(
    name: &str,
    state: GroupState,
    share: u32,
    requests: u64,
    errors: u64,
) -> GroupStatus {
    let latency = |micros| {
        Duration::from_micros(micros)
            .try_into()
            .ok()
            .filter(|_| requests > 0)
    };
    GroupStatus {
        name: name.into(),
        state: state.into(),
        instances: 4,
        ready: 4,

        ready_capacity: 400,
        intended_basis_points: share,
        observed_basis_points: (requests > 0).then_some(share),
        requests,
        errors,
        latency_p50: latency(950),
        latency_p99: latency(7_800),
        ..GroupStatus::default()
    }
}

pub(crate) fn alarm(message: &str) -> Alarm {
    Alarm {
        message: message.to_owned(),
        ..Alarm::default()
    }
}

pub(crate) fn catalog() -> DescribeResponse {
    DescribeResponse {
        service: "catalog".into(),
        revision: 8_815,
        route_revision: 8_812,
        route: Some(Route {
            weights: vec![GroupWeight::new("v41", 9_900), GroupWeight::new("v42", 100)],
            ..Route::default()
        }),
        groups: vec![
            group("v41", GroupState::Active, 9_900, 9_900, 0),
            group("v42", GroupState::Active, 100, 100, 50),
            group("v43", GroupState::Dark, 0, 0, 0),
        ],

        callers: 1_204,
        callers_confirmed: 1_203,

        window: Duration::from_secs(10).try_into().ok(),
        alarms: vec![alarm("v42 fails")],
        ..DescribeResponse::default()
    }
}

/// Returns a rollout of `catalog` v42 at its 25% step.
pub(crate) fn rollout() -> Rollout {
    let millis = |millis| Duration::from_millis(millis).try_into().ok();
    let metric = |name: &str, unit: MetricUnit, values: [f64; 3]| {
        let [canary, control, threshold] = values.map(Some);
        Metric {
            name: name.into(),
            unit: unit.into(),
            canary,
            control,
            threshold,
            exceeds_threshold: canary > threshold,
        }
    };
    let signal = |name: &str, verdict: SignalVerdict, message: &str, metrics| SignalResult {
        name: name.into(),
        verdict: verdict.into(),
        message: message.into(),
        metrics,
    };
    let failed = metric("error rate", MetricUnit::Ratio, [0.0012, 0.0009, 0.002]);
    let mean = metric("mean", MetricUnit::Milliseconds, [21.0, 20.0, 40.0]);
    let p95 = metric("p95", MetricUnit::Milliseconds, [58.0, 54.0, 81.0]);
    let analysis = CanaryAnalysis {
        basis_points: 2_500,
        canary_requests: 3_441,
        control_requests: 10_323,
        control_problem: String::new(),
        signals: vec![
            signal("error-rate", SignalVerdict::Pass, "", vec![failed]),
            signal("latency", SignalVerdict::Pass, "", vec![mean, p95]),
            signal(
                "service",
                SignalVerdict::Skipped,
                "there is no baseline",
                Vec::new(),
            ),
        ],
    };
    Rollout {
        id: 8_790,
        state: RolloutState::Progressing.into(),
        targets: vec![RolloutTarget {
            service: "catalog".into(),
            canary: "v42".into(),
            controls: vec!["v41".into()],
            basis_points: 2_500,
            can_roll_back: true,
            analysis: Some(analysis),
        }],
        plan: Some(RolloutPlan {
            steps_basis_points: vec![100, 500, 2_500, 5_000, 9_000],
            ..RolloutPlan::default()
        }),
        status: Some(DeployStatus {
            progress: "at 25%, next 50% in 18 s".into(),
            traffic_summary: "v42 has 25% of traffic".into(),
            actions: vec![SuggestedAction {
                advice: "To roll back".into(),
                action: Some(Action::new(ActionKind::Rollback, "catalog", "v42")),
            }],
            ..DeployStatus::default()
        }),
        step: Some(2),
        step_elapsed: millis(42_000),
        step_time: millis(60_000),
        started_at: Some((SystemTime::now() - Duration::from_secs(190)).into()),
        actor: "anna".into(),
        reason: "release 42".into(),
        ..Rollout::default()
    }
}
