//! The decision table, which maps signal results to a rollout's next move.
//!
//! Each row is a function, and the first matching row wins. The table provides two guarantees,
//! which the simulations check after every move:
//!
//! - Traffic never shifts to a release that is currently known to be worse. If both releases have
//!   problems, the priority is to avoid shifting traffic to the control.
//! - A canary that is known to be worse is rolled back, and a suspected canary is never held above
//!   its first step. The exceptions are when the control is worse (row 1), when [`restrict`] blocks
//!   the move, and when the canary has all traffic.

use trimtab_load::causes::{LikelyCause, RecentChange};
use trimtab_proto::internal::v1::{Incidents, StepProgress};
use trimtab_registry::rollout::{Cause, IfHeld, IfNoData, Phase, Rollout};

use crate::assessment::Classification;
use crate::health::Condition;
use crate::reason::{Clause, Reason};
use crate::sides::Sides;
use crate::signals::SERVICE;
use crate::step::{FAIR_COMPARISON, SETTLING, Stage, Step, TREND, WAIT_MAX, wait_limit};

/// Number of times a rollout can step back before it's held for an operator. A step back for a
/// short outage counts as half, since it's cheaper and more often a coincidence.
const STEPS_BACK_MAX: u32 = 3;

/// A wait that never times out into a hold.
const WAIT_INDEFINITELY: Action = Action::Wait(u32::MAX);

/// Analysis results for one service.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) signals: Vec<(Classification, Reason)>,
    /// Set if the control is the worse release, which makes a rollback unsafe.
    pub(crate) worse_control: Option<Reason>,
    pub(crate) conditions: Sides<Condition>,
}

/// A dependency that is the likely cause of a service's errors.
#[derive(Debug)]
pub(crate) struct Dependency {
    pub(crate) cause: LikelyCause,
    /// The dependency's latest change, if it was made around the time its alarm fired.
    pub(crate) change: Option<RecentChange>,
}

/// Inputs to the decision table. Durations are counts of analysis intervals.
pub(crate) struct Inputs<'a> {
    pub(crate) rollout: &'a Rollout,
    /// The current step, or `None` before the first step.
    pub(crate) step: Option<Step>,
    pub(crate) services: Vec<&'a Findings>,
    /// Whether the step's planned duration has elapsed.
    pub(crate) is_overdue: bool,
    /// Whether the step has had enough intervals with traffic.
    pub(crate) is_complete: bool,
    /// Whether this leader has observed a minute of traffic in this step, or five minutes have
    /// elapsed.
    pub(crate) has_minute_of_data: bool,
    /// Whether polling callers have yet to pick up this step's weights.
    pub(crate) awaits_callers: bool,
    pub(crate) dependency: Option<&'a Dependency>,
    pub(crate) progress: &'a StepProgress,
    pub(crate) incidents: &'a Incidents,
    /// Whether every service has a baseline.
    pub(crate) has_baseline: bool,
    /// Whether the controls have enough capacity for all traffic.
    pub(crate) has_control_capacity: bool,
    /// Returns the reason the registry would reject an action, if any.
    pub(crate) blocker: &'a dyn Fn(Action) -> Option<Reason>,
}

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
    if action == Action::Hold && inputs.prefers_rollback_to_hold() {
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
        .unwrap_or_else(|| proceed(inputs))
}

/// Row 1: if the control is worse, undo any step back. [`restrict`] keeps the rollout from stepping
/// back again.
fn control_is_worse(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    let control = inputs.worse_control()?;
    if !inputs.is_stepped_back() || inputs.is_other_canary_worse() {
        return None;
    }

    // After a return, give the control time to show that it can serve its smaller share.
    let is_returning = matches!(inputs.rollout.phase, Phase::Returning(_));
    if is_returning && inputs.progress.elapsed_intervals < FAIR_COMPARISON {
        return Some((WAIT_INDEFINITELY, control.and(Clause::WaitingAtStep)));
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
    if inputs.has_minute_of_data {
        Some((Action::RollBack, reason))
    } else {
        Some((WAIT_INDEFINITELY, reason.and(Clause::Trial)))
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
    if inputs.progress.worse_intervals > intervals_max {
        return Some((Action::RollBack, reason));
    }

    Some((WAIT_INDEFINITELY, reason.and(Clause::MayBeWarmingUp)))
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
        let clause = if !inputs.is_stepped_back() || !inputs.has_degraded_canary() {
            Clause::WaitingAtStep
        } else if !is_at_first_step {
            Clause::ControlUntested
        } else if inputs.any_service(Findings::canary_looks_worse) {
            Clause::AwaitingVerdict
        } else {
            Clause::StepBackDidNotHelp
        };
        return Some((Action::Wait(WAIT_MAX), reason.and(clause)));
    }

    if inputs.any_service(|service| service.conditions.canary == Condition::Failing) {
        return Some((Action::StepBack, reason));
    }

    // If the control looks healthy at the bake share, let the other signals reach a verdict. They'd
    // have too little canary traffic at the first step.
    if inputs.rollout.phase.is_descending()
        && inputs.stage() == Some(Stage::Bake)
        && inputs.progress.elapsed_intervals < FAIR_COMPARISON
        && inputs.any_service(Findings::canary_looks_worse)
    {
        return Some((WAIT_INDEFINITELY, reason.and(Clause::AwaitingVerdict)));
    }

    // If a dependency was changed and then started failing, it's a likelier cause than the canary.
    let has_dependency_changed = inputs
        .dependency
        .is_some_and(|dependency| dependency.change.is_some());
    if has_dependency_changed && inputs.incidents.dependency_intervals < WAIT_MAX {
        return Some((WAIT_INDEFINITELY, reason.and(Clause::WaitingForDependency)));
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
    let action = if !has_persisted {
        WAIT_INDEFINITELY
    } else if can_step_back {
        Action::StepBack
    } else {
        Action::Hold
    };
    Some((action, suspicion))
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

    let action = if inputs.has_minute_of_data {
        Action::Hold
    } else {
        WAIT_INDEFINITELY
    };
    Some((
        action,
        Reason::new(Cause::Analysis, Clause::BaselineRequired),
    ))
}

/// Row 6: wait if a signal is inconclusive, traffic is too low, or callers still use old weights.
fn evidence_is_missing(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    let wait = Action::Wait(wait_limit(&inputs.rollout.plan));

    // After a step back, the service's problem matters more than the details of the comparison.
    let unstable_service = inputs.find(Classification::ServiceUnstable);
    if let Some(reason) = inputs.find(Classification::Inconclusive)
        && !(inputs.is_stepped_back() && unstable_service.is_some())
    {
        return Some((wait, reason));
    }
    if let Some(reason) = unstable_service {
        return Some((Action::Wait(WAIT_MAX), explain_next_move(inputs, reason)));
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

/// Adds what the rollout will do if a service's problem continues.
fn explain_next_move(inputs: &Inputs<'_>, reason: Reason) -> Reason {
    let rollout = inputs.rollout;
    let Some(step) = rollout.step_back_target() else {
        return if inputs.is_stepped_back() && inputs.any_service(Findings::canary_looks_worse) {
            reason.and(Clause::AwaitingVerdict)
        } else {
            reason
        };
    };

    match restrict(inputs, (Action::StepBack, reason)) {
        (Action::StepBack, reason) => reason.and(Clause::MayStepBack(rollout.plan.share(step))),
        (_, blocked) => blocked,
    }
}

/// Row 7, the default: advance when the step is complete. After a step back, the service must also
/// have recovered.
fn proceed(inputs: &Inputs<'_>) -> ActionWithReason {
    if inputs.is_stepped_back() {
        if inputs.is_complete && inputs.has_recovered() {
            return (Action::Return, Reason::new(Cause::None, Clause::Recovered));
        }

        let clause = Clause::AwaitingRecovery(inputs.incidents.step_back_reason.clone());
        return (
            Action::Wait(WAIT_MAX),
            Reason::new(Cause::ServiceWorse, clause),
        );
    }

    if inputs.is_complete && inputs.rollout.is_live() {
        (Action::Advance, Reason::default())
    } else {
        (Action::Run, Reason::default())
    }
}

/// Replaces an unsafe or impossible action with a wait, a hold or a trial rollback.
fn restrict(inputs: &Inputs<'_>, (action, reason): ActionWithReason) -> ActionWithReason {
    let plan = &inputs.rollout.plan;
    let to_blocked_clause = match action {
        Action::Run | Action::Wait(_) | Action::Hold => {
            return (action, reason);
        }
        Action::Advance | Action::Return => {
            return match (inputs.blocker)(action) {
                Some(blocker) => (Action::Wait(wait_limit(plan)), blocker),
                None => (action, reason),
            };
        }
        Action::StepBack => Clause::StepBackBlocked,
        Action::RollBack | Action::TryRollBack => Clause::RollbackBlocked,
    };

    // If shifting traffic back is unsafe, hold the rollout. During a service-wide outage, a rollout
    // below 100% waits first, because such outages often resolve on their own.
    let action_if_unsafe =
        if reason.cause == Cause::ServiceWorse && !inputs.rollout.has_all_traffic() {
            Action::Wait(WAIT_MAX)
        } else {
            Action::Hold
        };

    // A control that can't carry all traffic may fail more requests than the canary. Before rolling
    // back, test it by returning to the first step. Skip this trial if the rollout is paused,
    // because changing step would end the pause.
    let needs_trial = action == Action::RollBack
        && !inputs.is_control_trusted()
        && reason.cause != Cause::CanaryGone
        && inputs.rollout.step() > Some(0)
        && !inputs.rollout.is_paused();

    let reject =
        |substitute, reason: Reason, clauses| (substitute, reason.and(to_blocked_clause(clauses)));

    if let Some(mut control) = inputs.worse_control() {
        if inputs.rollout.has_all_traffic() {
            control = control.and(Clause::ControlIsIdle);
        }
        return reject(action_if_unsafe, reason, control.clauses);
    }
    if let Some(failure) = &inputs.incidents.control_failure
        && (action == Action::StepBack || (needs_trial && failure.is_trial))
    {
        return reject(action_if_unsafe, reason, vec![Clause::ControlWasWorse]);
    }
    if plan.report_only {
        return reject(Action::Hold, reason, vec![Clause::ReportOnly]);
    }
    if let Some(blocker) = (inputs.blocker)(action) {
        return reject(action_if_unsafe, reason, blocker.clauses);
    }

    if needs_trial {
        (Action::TryRollBack, reason)
    } else {
        (action, reason)
    }
}

impl Findings {
    /// Returns the reason given by the first signal with this classification.
    pub(crate) fn find(&self, classification: Classification) -> Option<Reason> {
        self.signals
            .iter()
            .find(|(result, _)| *result == classification)
            .map(|(_, reason)| reason.clone())
    }

    /// Returns whether the control alone is degrading the service, in which case advancing helps.
    fn is_control_the_cause(&self) -> bool {
        self.worse_control.is_some() && self.conditions.control == Condition::Failing
    }

    fn canary_looks_worse(&self) -> bool {
        self.conditions.canary > self.conditions.control
    }

    /// Returns whether a step back could do harm, even if there's no proof of a worse control.
    ///
    /// At low traffic, a broken control degrades the service long before the difference from the
    /// canary is significant. In a healthy service, a degraded control is probably just noise.
    fn control_looks_worse(&self) -> bool {
        let Sides { canary, control } = self.conditions;
        let is_service_worse = self.find(Classification::ServiceWorse).is_some();
        control > canary && (control > Condition::Degraded || is_service_worse)
    }
}

impl Inputs<'_> {
    /// Returns the reason given by the first signal with this classification.
    ///
    /// Skips a service if its control alone is degrading it. That service's signals would make the
    /// rollout wait, leaving traffic on the broken control.
    pub(crate) fn find(&self, classification: Classification) -> Option<Reason> {
        self.services
            .iter()
            .filter(|service| !service.is_control_the_cause())
            .find_map(|service| service.find(classification))
    }

    pub(crate) fn worse_control(&self) -> Option<Reason> {
        self.services
            .iter()
            .find_map(|service| service.worse_control.clone())
    }

    /// Returns the stored reason for the last step back, or for undoing it.
    fn step_back_reason(&self, cause: Cause) -> Reason {
        Reason::new(cause, Clause::Text(self.incidents.step_back_reason.clone()))
    }

    fn stage(&self) -> Option<Stage> {
        self.step.map(|step| step.stage)
    }

    fn is_stepped_back(&self) -> bool {
        self.rollout.phase.detour().is_some()
    }

    fn has_degraded_canary(&self) -> bool {
        self.any_service(|service| service.conditions.canary > Condition::Healthy)
    }

    fn any_service(&self, predicate: impl Fn(&Findings) -> bool) -> bool {
        self.services.iter().copied().any(predicate)
    }

    /// Returns whether the service and its canaries have been healthy for `SETTLING` intervals.
    ///
    /// At low traffic, the service can pass for lack of evidence, so a canary must be within the
    /// thresholds whether or not an excess would be significant.
    fn has_recovered(&self) -> bool {
        let ignores_baseline = self.rollout.overruled.contains(&Cause::ServiceWorse)
            || self.rollout.plan.ignores(SERVICE);
        self.incidents.healthy_intervals >= SETTLING
            && (ignores_baseline || !self.has_degraded_canary())
    }

    /// Returns whether the controls can be trusted with all traffic.
    ///
    /// They can't if they've lost capacity, struggled in a step back, or been idle.
    fn is_control_trusted(&self) -> bool {
        self.has_control_capacity
            && self.incidents.control_failure.is_none()
            && !self.rollout.has_shipped
    }

    /// Returns whether to roll back instead of holding, so that a deploy pipeline can finish.
    fn prefers_rollback_to_hold(&self) -> bool {
        let rollout = self.rollout;
        rollout.plan.if_held == IfHeld::RollBack
            && !rollout.is_paused()
            && self.is_control_trusted()
    }

    /// Returns whether any service has a failing canary and a healthy control.
    fn is_other_canary_worse(&self) -> bool {
        self.services
            .iter()
            .filter(|service| service.worse_control.is_none())
            .flat_map(|service| &service.signals)
            .any(|(classification, _)| *classification >= Classification::WorseMean)
    }
}
