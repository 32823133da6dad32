//! Replaces rollback advice that would be useless or harmful (pure).

use trimtab_proto::v1::{Action, ActionKind, Alarm, AlarmKind, CanaryAnalysis, SignalVerdict};
use trimtab_registry::name::ServiceName;
use trimtab_registry::notice::Verb;

use super::action;
use crate::monitor::stored_state::StoredState;

/// Replaces or removes an alarm's suggested rollback if:
///
/// - the failing group isn't a new release,
/// - its rollout was configured to tolerate the regression,
/// - the previous release did worse when the rollout stepped back, or
/// - the previous release lacks the capacity to take the traffic.
pub(super) fn adjust(alarm: &mut Alarm, service: &ServiceName, stored: &StoredState) {
    let Some(rollback) = alarm
        .action
        .take_if(|action| action.kind() == ActionKind::Rollback)
    else {
        return;
    };
    let group = &rollback.target;

    let mut targets = stored.rollout.iter().flat_map(|rollout| &rollout.targets);
    let as_control = targets.find(|target| target.controls.contains(group));
    match as_control {
        Some(target) if stored.rollout_alarms.is_some() => {
            let canary = &target.canary;
            let role = format!("{group} is the control in the rollout of {canary}");
            if target.analysis.as_ref().is_some_and(is_only_control_worse) {
                alarm.advice = format!("{role}. To send all traffic to {canary} now");
                alarm.action = action(Verb::PromoteAll, service, canary);
            } else {
                alarm.advice = format!("{role}. To compare the two");
                alarm.action = action(Verb::RolloutStatus, service, "");
            }
        }
        None if may_be_intended(alarm.kind(), group, stored) => {
            alarm.advice = format!(
                "The rollout of {group} overrides this signal with --ignore or --threshold. To \
                 see its verdict"
            );
            alarm.action = action(Verb::RolloutStatus, service, "");
        }
        None if stored.is_rollback_unsafe => {
            alarm.advice =
                format!("Rolling back may be unsafe: the old release did worse than {group}");
        }
        None => keep_rollback_if_safe(alarm, rollback, stored),
        Some(_) => alarm.advice.clear(),
    }
}

/// Sets `rollback` as the alarm's action if it targets a new release and the previous release can
/// take the traffic.
///
/// If the target isn't a new release, clears the advice instead. If the previous release lacks
/// capacity, advises scaling it up first.
fn keep_rollback_if_safe(alarm: &mut Alarm, rollback: Action, stored: &StoredState) {
    let candidate = stored
        .rollback_candidates
        .iter()
        .find(|(name, _)| name.as_str() == rollback.target);
    let Some((_, shortfall)) = candidate else {
        alarm.advice.clear();
        return;
    };

    match shortfall {
        None => alarm.action = Some(rollback),
        Some(shortfall) => {
            alarm.advice = format!(
                "Scale up {} before rolling back, or it will be overloaded (ready instances: {})",
                shortfall.group, shortfall.ready
            );
        }
    }
}

/// Returns `true` if `group` is the canary in a live rollout, and the rollout's plan ignores or
/// sets a custom threshold for the signal corresponding to `kind`.
fn may_be_intended(kind: AlarmKind, group: &str, stored: &StoredState) -> bool {
    let signals: &[&str] = match kind {
        AlarmKind::ReleaseHighErrorRate => &["error-rate", "success-rate"],
        AlarmKind::ReleaseHighLatency => &["latency"],
        _ => &[],
    };
    let is_live = stored.rollout_alarms.is_some();
    if !is_live {
        return false;
    }

    let mut overridden = stored
        .rollout
        .iter()
        .filter(|rollout| rollout.targets.iter().any(|target| target.canary == group))
        .flat_map(|rollout| &rollout.plan)
        .flat_map(|plan| {
            let ignored = plan.ignore.iter().map(|rule| &rule.signal);
            ignored.chain(plan.thresholds.iter().map(|threshold| &threshold.signal))
        });
    overridden.any(|signal| signals.contains(&signal.as_str()))
}

fn is_only_control_worse(analysis: &CanaryAnalysis) -> bool {
    // The `service` signal covers both releases, so it doesn't implicate the canary.
    let mut canary_signals = analysis
        .signals
        .iter()
        .filter(|signal| signal.name != "service");
    !analysis.control_problem.is_empty()
        && canary_signals.all(|signal| signal.verdict() != SignalVerdict::Fail)
}
