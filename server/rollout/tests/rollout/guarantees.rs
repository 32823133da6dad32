//! Canary analysis guarantees, which every simulation checks after each move.

use trimtab_proto::v1::{CanaryAnalysis, Metric, SignalResult, SignalVerdict};
use trimtab_registry::rollout::{Cause, Plan, Rollout, State};
use trimtab_registry::state::Registry;
use trimtab_rollout::stored_checkpoint;

/// Checks the leader's move from `before` to `after` against the verdicts stored with it.
pub(crate) fn check(registry: &Registry, before: &Rollout, after: &Rollout) {
    let services = stored_checkpoint(after).services.into_iter();
    let verdicts = Vec::from_iter(services.filter_map(|service| service.analysis));
    let is_control_worse = verdicts
        .iter()
        .any(|verdict| !verdict.control_problem.is_empty());
    let is_canary_worse = verdicts.iter().any(has_worse_canary);
    let context = || format!("{} at {}: {verdicts:#?}", after.state(), after.share());

    let is_lower = after.state() == State::RolledBack || after.step() < before.step();
    assert!(
        !(is_lower && is_control_worse),
        "traffic shifted to a worse control. {}",
        context()
    );
    let is_higher = after.step() > before.step();
    assert!(
        !(is_higher && is_canary_worse) || is_control_worse,
        "traffic shifted to a worse canary. {}",
        context()
    );

    // While only the control is failing, a rollout moves on without waiting for its signals.
    let ends_bake = before.step() == Some(before.plan.bake_step());
    if (is_higher && ends_bake || after.state() == State::Passed) && !is_control_worse {
        let mut signals = verdicts.iter().flat_map(|verdict| &verdict.signals);
        assert!(
            !signals.any(|signal| exceeds_threshold(signal, &after.plan)),
            "a bake passed beyond a threshold. {}",
            context()
        );
    }

    // Above the bake's share, the canary may only look worse because it's under more load.
    let is_above_bake = after.step() > Some(after.plan.bake_step());
    let may_only_hold = after.plan.report_only || registry.is_fleet_too_small(after);
    let is_exempt = is_control_worse || may_only_hold || is_above_bake;
    if after.state() == State::Held && !is_exempt {
        let can_roll_back = registry.check_roll_back(after).is_ok()
            && stored_checkpoint(after).control_failure().is_none();
        let is_held_as_worse = is_canary_worse && after.finding.cause == Cause::Analysis;
        assert!(
            !(is_held_as_worse && can_roll_back) || before.state() == State::Held,
            "a worse canary is held. {}",
            context()
        );
        let can_step_back = registry.check_step_back(after).is_ok()
            && !after.overruled.contains(&Cause::CanarySuspected)
            && stored_checkpoint(after).control_failure().is_none();
        assert!(
            !(after.finding.cause == Cause::CanarySuspected && can_step_back),
            "a suspected canary is held above its first share. {}",
            context()
        );
    }
}

/// Returns whether any signal failed other than `service`, which covers both releases.
fn has_worse_canary(verdict: &CanaryAnalysis) -> bool {
    let mut signals = verdict.signals.iter();
    signals.any(|signal| signal.verdict() == SignalVerdict::Fail && signal.name != "service")
}

/// Returns whether an overall metric exceeds its threshold without an outlier to explain it.
fn exceeds_threshold(signal: &SignalResult, plan: &Plan) -> bool {
    let must_wait = |metric: &Metric| match signal.name.as_str() {
        // A bake can't resolve less than half a percentage point.
        "error-rate" | "success-rate" => metric.canary() > metric.control() + 0.005,
        "in-flight" | "queries" | "service" => true,
        "latency" => metric.name == "mean",
        _ => false,
    };
    let is_exempt = plan.ignores(&signal.name) || signal.message.contains("is evaluated without");
    !is_exempt
        && signal
            .metrics
            .iter()
            .any(|metric| metric.exceeds_threshold && must_wait(metric))
}
