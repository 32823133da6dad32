//! The decision table, which maps signal results to a rollout's next move.
//!
//! Each row is a function, and the first matching row wins. The table provides two guarantees,
//! which the simulations check after every move:
//!
//! - Traffic never shifts to a release that is currently known to be worse. If both releases have
//!   problems, the priority is to avoid shifting traffic to the control.
//! - A canary that is known to be worse is rolled back, and a suspected canary is never held above
//!   its first step. The exceptions are when the control is worse (row 1), when `restrict` blocks
//!   the move, and when the canary has all traffic.

mod expectations;
mod inputs;
mod restrict;

use trimtab_proto::internal::v1::Incidents;
use trimtab_registry::rollout::{Cause, IfNoData, Phase, Rollout};

use self::expectations::{expect_if_allowed, expect_step_back, expect_verdict};
pub(crate) use self::inputs::{Dependency, Findings, Inputs};
use self::restrict::restrict;
use crate::assessment::Classification;
use crate::health::Condition;
use crate::reason::{Clause, Reason};
use crate::status::next_move::Expected;
use crate::step::{INTERVALS_PER_MINUTE, SETTLING, Stage, TREND, WAIT_MAX, wait_limit};

/// Number of times a rollout can step back before it's held for an operator. A step back for a
/// short outage counts as half, since it's cheaper and more often a coincidence.
const STEPS_BACK_MAX: u32 = 3;

/// A wait that never times out into a hold.
pub(crate) const WAIT_INDEFINITELY: Action = Action::Wait(u32::MAX);

/// What a rollout does next.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    /// Keep running the step, which is healthy but not finished.
    Run,
    /// Wait at this step. The rollout is held if it's still waiting this many intervals after the
    /// step's planned end.
    Wait(u32),
    /// Stay at this step, and flag the rollout as needing attention.
    Hold,
    Advance,
    /// Reduce the canary's share without ending the rollout.
    StepBack,
    /// Undo a step back.
    Return,
    RollBack,
    /// Return to the first step to test whether the controls can handle all traffic.
    TryRollBack,
}

pub(crate) type ActionWithReason = (Action, Reason);

/// Decides the rollout's next action.
pub(crate) fn decide(inputs: &Inputs<'_>) -> ActionWithReason {
    let (mut action, reason) = restrict(inputs, first_matching_row(inputs));

    // Escalate a wait to a hold when it times out, or if the rollout is already held.
    let rollout = inputs.rollout;
    if let Action::Wait(limit) = action
        && (inputs.progress.waited_intervals > limit || rollout.is_held())
    {
        action = Action::Hold;
    }

    // The plan can request a rollback instead of a hold. Keep the hold if the rollback is blocked.
    if action == Action::Hold && inputs.prefers_rollback_to_hold(reason.cause) {
        let (allowed_action, reason) = restrict(inputs, (Action::RollBack, reason.clone()));
        if allowed_action == Action::RollBack {
            return (allowed_action, reason);
        }
    }
    (action, reason)
}

/// Returns the action of the first matching row.
fn first_matching_row(inputs: &Inputs<'_>) -> ActionWithReason {
    control_is_worse(inputs)
        .or_else(|| rollback_is_on_trial(inputs))
        .or_else(|| canary_is_worse_in_count(inputs))
        .or_else(|| canary_is_worse_in_mean(inputs))
        .or_else(|| service_is_worse(inputs))
        .or_else(|| stepped_back_too_often(inputs))
        .or_else(|| canary_is_suspected(inputs))
        .or_else(|| baseline_is_missing(inputs))
        .or_else(|| evidence_is_missing(inputs))
        .or_else(|| canary_is_worse_for_caller(inputs))
        .unwrap_or_else(|| proceed(inputs))
}

/// Row 1: if the control is worse, undo any step back. `restrict` keeps the rollout from stepping
/// back again.
fn control_is_worse(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    let control = inputs.worse_control()?;
    if !inputs.is_stepped_back() || inputs.is_other_canary_worse() {
        return None;
    }

    // After a return, give the control time to show that it can serve its smaller share.
    let is_returning = matches!(inputs.rollout.phase, Phase::Returning(_));
    if is_returning && inputs.until_fair_comparison() > 0 {
        let expected = Expected::ReturnFromWorseControl(inputs.until_fair_comparison());
        return Some((WAIT_INDEFINITELY, control.expecting(expected)));
    }

    Some((Action::Return, control.and(Clause::StepBackUndone)))
}

/// Completes a rollback after the control has been tested at the first step for a minute. If the
/// control turns out to be worse, row 1 matches first and cancels the trial.
fn rollback_is_on_trial(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    if !matches!(inputs.rollout.phase, Phase::OnTrial(_)) {
        return None;
    }

    let reason = inputs.step_back_reason(Cause::Analysis);
    match inputs.until_minute_of_data {
        0 => Some((Action::RollBack, reason)),
        left => Some((
            WAIT_INDEFINITELY,
            reason.expecting(Expected::RollBackAfterTrial(left)),
        )),
    }
}

/// Row 2: roll back if a count signal, such as the error rate, has failed.
///
/// At 100%, the control has no traffic to compare against, so step back instead.
fn canary_is_worse_in_count(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    // Unlike `Inputs::find`, include services whose control is causing the degradation.
    let reason = inputs
        .services
        .iter()
        .find_map(|service| service.find(Classification::WorseCount))?;

    if inputs.stage() == Some(Stage::FullTraffic) {
        Some((Action::StepBack, reason))
    } else {
        Some((Action::RollBack, reason))
    }
}

/// Row 3: an average such as latency has regressed, possibly because of load or a cold start.
///
/// If load may be the cause, step back so that both releases carry similar load. Otherwise, give
/// the canary a few minutes to warm up before rolling back.
fn canary_is_worse_in_mean(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    if let Some(reason) = inputs.find(Classification::WorseUnderLoad) {
        return Some((Action::StepBack, reason));
    }

    let (reason, intervals_max) = match inputs.find(Classification::SustainedWorseMean) {
        Some(reason) => (reason, TREND),
        None => (inputs.find(Classification::WorseMean)?, WAIT_MAX),
    };
    let Some(left) = intervals_max.checked_sub(inputs.progress.worse_intervals) else {
        return Some((Action::RollBack, reason));
    };

    let expected = Expected::RollBackUnlessWarm(left);
    Some((
        WAIT_INDEFINITELY,
        expect_if_allowed(inputs, Action::RollBack, expected, reason),
    ))
}

/// Row 4: if the service is worse than its baseline, step back to see if the canary is the cause.
fn service_is_worse(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    let mut reason = inputs.find(Classification::ServiceWorse)?;
    if let Some(dependency) = inputs.dependency {
        reason = reason.and(Clause::Dependency(
            dependency.cause.clone(),
            dependency.change.clone(),
        ));
    }

    let is_at_first_step = inputs.rollout.step_back_target().is_none();
    if is_at_first_step || inputs.any_service(Findings::control_looks_worse) {
        let reason = if !inputs.is_stepped_back() || !inputs.has_degraded_canary() {
            reason
        } else if !is_at_first_step {
            reason.and(Clause::ControlUntested)
        } else if inputs.any_service(Findings::canary_looks_worse) {
            expect_verdict(inputs, reason)
        } else {
            reason.and(Clause::StepBackDidNotHelp)
        };
        return Some((Action::Wait(WAIT_MAX), reason));
    }

    if inputs.any_service(|service| service.conditions.canary == Condition::Failing) {
        return Some((Action::StepBack, reason));
    }

    // If the control looks healthy at the bake share, let the other signals reach a verdict. They'd
    // have too little canary traffic at the first step.
    if inputs.rollout.phase.is_descending()
        && inputs.stage() == Some(Stage::Bake)
        && inputs.until_fair_comparison() > 0
        && inputs.any_service(Findings::canary_looks_worse)
    {
        return Some((WAIT_INDEFINITELY, expect_step_back(inputs, reason)));
    }

    // If a dependency was changed and then started failing, it's a likelier cause than the canary.
    let has_dependency_changed = inputs
        .dependency
        .is_some_and(|dependency| dependency.change.is_some());
    let left = WAIT_MAX.saturating_sub(inputs.incidents.dependency_intervals);
    if has_dependency_changed && left > 0 {
        let expected = Expected::StepBackUnlessDependencyRecovers(left);
        return Some((
            WAIT_INDEFINITELY,
            expect_if_allowed(inputs, Action::StepBack, expected, reason),
        ));
    }

    Some((Action::StepBack, reason))
}

/// Row 4, continued: hold a rollout that keeps stepping back.
fn stepped_back_too_often(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    let Inputs {
        rollout, incidents, ..
    } = inputs;
    if !inputs.is_stepped_back() || !has_stepped_back_too_often(rollout, incidents) {
        return None;
    }

    let reason = inputs.step_back_reason(Cause::ServiceWorse);
    Some((
        Action::Hold,
        reason.and(Clause::SteppedBackTooOften(recent_steps_back(
            rollout, incidents,
        ))),
    ))
}

/// Returns how often a rollout has stepped back since its last sustained healthy period.
pub(crate) fn recent_steps_back(rollout: &Rollout, incidents: &Incidents) -> u32 {
    rollout
        .steps_back
        .saturating_sub(incidents.forgiven_steps_back)
}

pub(crate) fn has_stepped_back_too_often(rollout: &Rollout, incidents: &Incidents) -> bool {
    2 * recent_steps_back(rollout, incidents) >= 2 * STEPS_BACK_MAX + incidents.early_steps_back
}

/// Row 5: wait while the canary is suspected but not proven worse.
///
/// If the suspicion persists, step back if possible, or else hold.
fn canary_is_suspected(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    let rollout = inputs.rollout;
    let suspicion = inputs.find(Classification::Suspected)?;

    let has_persisted = inputs.incidents.suspected_intervals > SETTLING || rollout.is_held();
    let can_step_back = rollout.step_back_target().is_some()
        && !rollout.has_all_traffic()
        && !rollout.overruled.contains(&Cause::CanarySuspected);
    let left = SETTLING.saturating_sub(inputs.incidents.suspected_intervals);
    Some(match (has_persisted, can_step_back) {
        (true, true) => (Action::StepBack, suspicion),
        (true, false) => (Action::Hold, suspicion),
        (false, true) => {
            let expected = Expected::StepBack(left);
            (
                WAIT_INDEFINITELY,
                expect_if_allowed(inputs, Action::StepBack, expected, suspicion),
            )
        }
        (false, false) => (
            WAIT_INDEFINITELY,
            suspicion.expecting(inputs.expected_hold(Cause::CanarySuspected, Some(left))),
        ),
    })
}

/// Holds a bake above 50% that has no baseline. A baseline can't be recorded at that share, so
/// waiting wouldn't help.
///
/// The bake runs for a minute first, so that an outage isn't reported as missing data.
fn baseline_is_missing(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    let rollout = inputs.rollout;
    if inputs.has_baseline
        || !inputs.step?.relies_on_baseline
        || rollout.plan.if_no_data == IfNoData::Continue
    {
        return None;
    }

    let reason = Reason::new(Cause::Analysis, Clause::BaselineRequired);
    Some(match inputs.until_minute_of_data {
        0 => (Action::Hold, reason),
        left => (
            WAIT_INDEFINITELY,
            reason.expecting(inputs.expected_hold(Cause::Analysis, Some(left))),
        ),
    })
}

/// Row 6: wait if a signal is inconclusive, traffic is too low, or callers still use old weights.
fn evidence_is_missing(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    let wait = Action::Wait(wait_limit(&inputs.rollout.plan));

    // After a step back, the service's problem matters more than the details of the comparison.
    let unstable_service = inputs.find(Classification::ServiceUnstable);
    if let Some(reason) = inputs.find(Classification::Inconclusive)
        && !(inputs.is_stepped_back() && unstable_service.is_some())
    {
        let expected =
            unstable_service.and_then(|service| expect_step_back(inputs, service).expected);
        return Some((wait, Reason { expected, ..reason }));
    }
    if let Some(reason) = unstable_service {
        return Some((Action::Wait(WAIT_MAX), expect_step_back(inputs, reason)));
    }
    if inputs.is_overdue
        && let Some(reason) = inputs.find(Classification::TooFewRequests)
    {
        return Some((wait, reason));
    }
    if inputs.awaits_callers {
        return Some((wait, Reason::new(Cause::Analysis, Clause::AwaitingCallers)));
    }
    None
}

/// Row 7: don't advance while one caller's own reports show that the canary is worse.
///
/// The extra minute lets the combined reports reach a verdict, which is better than a hold.
fn canary_is_worse_for_caller(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    // Unlike `Inputs::find`, include services whose control looks like the cause, because another
    // caller may have invented the control's errors.
    let mut services = inputs.services.iter();
    let reason = services.find_map(|service| service.worse_for_caller.clone())?;
    Some((
        Action::Wait(INTERVALS_PER_MINUTE),
        reason.and(Clause::CallerCannotRollBack),
    ))
}

/// Row 8, the default: advance when the step is complete. After a step back, the service must also
/// have recovered.
fn proceed(inputs: &Inputs<'_>) -> ActionWithReason {
    if inputs.is_stepped_back() {
        if inputs.is_complete && inputs.has_recovered() {
            return (Action::Return, Reason::new(Cause::None, Clause::Recovered));
        }

        let clause = Clause::AwaitingRecovery(inputs.stored_reason());
        let until_settled = SETTLING.saturating_sub(inputs.incidents.healthy_intervals);
        let expected = Expected::Return(inputs.intervals_left.max(until_settled));
        let reason = Reason::new(Cause::ServiceWorse, clause);
        return (Action::Wait(WAIT_MAX), reason.expecting(expected));
    }

    if inputs.is_complete && inputs.rollout.is_live() {
        (Action::Advance, Reason::default())
    } else {
        (Action::Run, Reason::default())
    }
}
