//! The table of moves: what a rollout does with the answers of its signals.
//!
//! The first row that applies decides. Two promises follow from the table, and the simulations
//! check both after each move:
//!
//! - No move gives calls to a release that is found worse at that moment. If both releases are, the
//!   control's problem comes first.
//! - A canary that is found worse is rolled back, and one that is suspected is not held above its
//!   first share. The exceptions are row 1, the obstacles in [`restrict`], and a release that has
//!   shipped.

use trimtab_load::causes::{LikelyCause, RecentChange};
use trimtab_proto::internal::v1::RolloutCheckpoint;
use trimtab_registry::rollout::{Cause, IfHeld, IfNoData, Rollout, State};

use crate::assessment::Classification;
use crate::reason::{Clause, Reason};
use crate::sides::Side;
use crate::step::{Phase, SETTLING, Step, TREND, WAIT_MAX, wait_limit};

/// After so many steps back, a rollout waits for an operator.
const STEPS_BACK_MAX: u32 = 3;

/// A wait that does not become a hold, however long it lasts.
const WAIT_INDEFINITELY: Action = Action::Wait(u32::MAX);

/// What the analysis has found about one service.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) signals: Vec<(Classification, Reason)>,
    /// The finding that the control is the worse release, so that a rollback would do harm.
    pub(crate) worse_control: Option<Reason>,
    /// The release that is beyond the thresholds of the baseline while the other one is not.
    pub(crate) only_degraded_side: Option<Side>,
    /// Whether the control is beyond the thresholds, and nothing shows that the canary is.
    pub(crate) is_canary_unaffected: bool,
}

/// A dependency that likely causes the failures of a service.
#[derive(Debug)]
pub(crate) struct Dependency {
    pub(crate) cause: LikelyCause,
    /// The dependency's last change, if that was shortly before its alarm.
    pub(crate) change: Option<RecentChange>,
}

/// Everything that a move depends on. Times are in intervals.
pub(crate) struct Inputs<'a> {
    pub(crate) rollout: &'a Rollout,
    /// `None` before the first step.
    pub(crate) step: Option<Step>,
    pub(crate) services: Vec<&'a Findings>,
    /// Whether the planned time of the step has elapsed.
    pub(crate) is_overdue: bool,
    /// Whether enough intervals of the step have had calls.
    pub(crate) is_complete: bool,
    /// Whether this leader has seen the calls of one minute of the step.
    pub(crate) has_minute_of_data: bool,
    /// Whether polling callers do not use the weights of this step yet.
    pub(crate) awaits_callers: bool,
    /// The dependency that likely causes the failures of a service.
    pub(crate) dependency: Option<&'a Dependency>,
    /// How long the step has waited, how often the rollout has stepped back, and so on.
    pub(crate) checkpoint: &'a RolloutCheckpoint,
    /// Whether every service has a baseline.
    pub(crate) has_baseline: bool,
    /// Whether the controls have the capacity to take all calls back.
    pub(crate) has_control_capacity: bool,
    /// Asks the registry why an action is not possible now.
    pub(crate) blocker: &'a dyn Fn(Action) -> Option<Reason>,
}

/// What a rollout does next.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    /// The time of the step is not over, and no signal objects to going on.
    Run,
    /// The step waits. The number is a limit in intervals: a step that has waited for longer after
    /// its planned time is held.
    Wait(u32),
    Hold,
    Advance,
    StepBack,
    /// The rollout undoes its step back.
    Return,
    RollBack,
    /// The rollout goes to its first step, to see whether the controls can take all calls.
    TryRollBack,
}

/// An action with its reason.
pub(crate) type ActionWithReason = (Action, Reason);

/// Decides on the next move.
pub(crate) fn decide(inputs: &Inputs<'_>) -> ActionWithReason {
    let (mut action, reason) = restrict(inputs, table(inputs));

    // A wait becomes a hold when it exceeds its limit. A rollout that is already held stays held.
    let rollout = inputs.rollout;
    if let Action::Wait(limit) = action
        && (inputs.checkpoint.waited_intervals > limit || rollout.state == State::Held)
    {
        action = Action::Hold;
    }

    // The plan can ask for a rollback instead of a hold. If the rollback is restricted too, the
    // hold remains.
    if action == Action::Hold && inputs.prefers_rollback_to_hold() {
        let (restricted, reason) = restrict(inputs, (Action::RollBack, reason.clone()));
        if restricted == Action::RollBack {
            return (restricted, reason);
        }
    }
    (action, reason)
}

/// Returns the decision of the first row that applies.
fn table(inputs: &Inputs<'_>) -> ActionWithReason {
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

/// Row 1: the control is worse. A step back is undone, and [`restrict`] forbids a lower share.
fn control_is_worse(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    let control = inputs.worse_control()?;
    if !inputs.is_stepped_back() || inputs.is_other_canary_worse() {
        return None;
    }

    Some((Action::Return, control.and(Clause::StepBackUndone)))
}

/// The trial of a rollback is completed after a minute, unless row 1 has undone it.
fn rollback_is_on_trial(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    let checkpoint = inputs.checkpoint;
    let is_on_trial =
        inputs.is_stepped_back() && checkpoint.is_trial && inputs.rollout.step == Some(0);
    if !is_on_trial {
        return None;
    }

    let reason = Reason::new(
        Cause::Analysis,
        Clause::Text(checkpoint.step_back_reason.clone()),
    );
    if inputs.has_minute_of_data {
        Some((Action::RollBack, reason))
    } else {
        Some((WAIT_INDEFINITELY, reason.and(Clause::Trial)))
    }
}

/// Row 2: the canary is worse in a count. A shipped release only steps back, because it first needs
/// a control again.
fn canary_is_worse_in_count(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    // Unlike in `Inputs::find`, all services count here, also one whose control does harm.
    let worse = inputs
        .services
        .iter()
        .find_map(|service| service.find(Classification::WorseCount))?;

    if inputs.phase() == Some(Phase::FullTraffic) {
        Some((Action::StepBack, worse))
    } else {
        Some((Action::RollBack, worse))
    }
}

/// Row 3: the canary is worse in a mean, but its load or its cold start may explain that. For the
/// load, a step back gives the canary the same load as the control again. For the cold start, the
/// step waits some minutes before it rolls back.
fn canary_is_worse_in_mean(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    if let Some(worse) = inputs.find(Classification::WorseUnderLoad) {
        return Some((Action::StepBack, worse));
    }

    let (worse, intervals_max) = match inputs.find(Classification::SustainedWorseMean) {
        Some(sustained) => (sustained, TREND),
        None => (inputs.find(Classification::WorseMean)?, WAIT_MAX),
    };
    if inputs.checkpoint.worse_intervals > intervals_max {
        return Some((Action::RollBack, worse));
    }

    Some((WAIT_INDEFINITELY, worse.and(Clause::MayBeWarmingUp)))
}

/// Row 4: the whole service is worse than its baseline. A step back tests whether the canary is the
/// cause.
fn service_is_worse(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    let rollout = inputs.rollout;
    let mut worse = inputs.find(Classification::ServiceWorse)?;
    if let Some(dependency) = inputs.dependency {
        worse = worse.and(Clause::Dependency(
            dependency.cause.clone(),
            dependency.change.clone(),
        ));
    }

    // A shipped release that has stepped back and is still above the share of the bake goes lower
    // only if the canary alone is beyond the thresholds. Otherwise nothing shows that the control
    // would do better with more calls.
    let is_only_canary_degraded = inputs
        .services
        .iter()
        .any(|service| service.only_degraded_side == Some(Side::Canary));
    let is_control_untested =
        inputs.is_above_repeated_bake() && !rollout.has_all_traffic() && !is_only_canary_degraded;

    // At low traffic, a broken control makes the service worse well before it's proven worse than
    // the canary. After a step back, the canary would get too few requests to ever prove that.
    let may_be_control_only = inputs
        .services
        .iter()
        .filter(|service| service.find(Classification::ServiceWorse).is_some())
        .all(|service| service.is_canary_unaffected);

    if rollout.step_back_target().is_none() || is_control_untested || may_be_control_only {
        let clause = if inputs.is_stepped_back() && !rollout.has_shipped {
            Clause::StepBackDidNotHelp
        } else {
            Clause::WaitingAtStep
        };
        return Some((Action::Wait(WAIT_MAX), worse.and(clause)));
    }

    // A dependency that began to fail after its own change is a more likely cause than the canary.
    // So the rollout waits for a limited time before it steps back, unless only the canary is
    // beyond the thresholds.
    let has_dependency_changed = inputs
        .dependency
        .is_some_and(|dependency| dependency.change.is_some());
    if has_dependency_changed
        && !is_only_canary_degraded
        && inputs.checkpoint.dependency_intervals < WAIT_MAX
    {
        return Some((WAIT_INDEFINITELY, worse.and(Clause::WaitingForDependency)));
    }

    Some((Action::StepBack, worse))
}

/// The end of row 4: after [`STEPS_BACK_MAX`] steps back, the rollout does not return by itself.
fn stepped_back_too_often(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    let checkpoint = inputs.checkpoint;
    if !inputs.is_stepped_back() || checkpoint.steps_back < STEPS_BACK_MAX {
        return None;
    }

    let reason = Reason::new(
        Cause::ServiceWorse,
        Clause::Text(checkpoint.step_back_reason.clone()),
    );
    Some((
        Action::Hold,
        reason.and(Clause::SteppedBackTooOften(checkpoint.steps_back)),
    ))
}

/// Row 5: the canary is suspected, but not proven worse. The step first waits. If the suspicion
/// lasts, the rollout steps back where it may, and is held otherwise.
fn canary_is_suspected(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    let rollout = inputs.rollout;
    let suspicion = inputs.find(Classification::Suspected)?;

    let has_persisted =
        inputs.checkpoint.suspected_intervals > SETTLING || rollout.state == State::Held;
    let can_step_back = rollout.step_back_target().is_some()
        && !rollout.has_shipped
        && !rollout.is_suspicion_overridden;
    let action = if !has_persisted {
        WAIT_INDEFINITELY
    } else if can_step_back {
        Action::StepBack
    } else {
        Action::Hold
    };
    Some((action, suspicion))
}

/// A bake above 50% can't pass without a baseline, and waiting won't produce one. It still runs for
/// a minute first, so that an outage isn't reported as missing data.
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

/// Row 6: a signal is inconclusive, calls are too few, or callers still use the earlier weights.
fn evidence_is_missing(inputs: &Inputs<'_>) -> Option<ActionWithReason> {
    let wait = Action::Wait(wait_limit(&inputs.rollout.plan));

    if let Some(inconclusive) = inputs.find(Classification::Inconclusive) {
        return Some((wait, inconclusive));
    }
    if let Some(unstable) = inputs.find(Classification::ServiceUnstable) {
        return Some((Action::Wait(WAIT_MAX), unstable));
    }
    if inputs.is_overdue
        && let Some(too_few) = inputs.find(Classification::TooFewRequests)
    {
        return Some((wait, too_few));
    }
    if inputs.awaits_callers {
        return Some((wait, Reason::new(Cause::Analysis, Clause::AwaitingCallers)));
    }
    None
}

/// Row 7: no other row applies. A step back ends when the service has been healthy for some
/// minutes, and any other step when its time is over.
fn proceed(inputs: &Inputs<'_>) -> ActionWithReason {
    let Inputs {
        rollout,
        checkpoint,
        ..
    } = inputs;

    if inputs.is_stepped_back() && (inputs.is_above_repeated_bake() || !rollout.has_shipped) {
        if checkpoint.healthy_intervals >= SETTLING {
            return (Action::Return, Reason::new(Cause::None, Clause::Recovered));
        }

        let reason = Reason::new(
            Cause::ServiceWorse,
            Clause::Text(checkpoint.step_back_reason.clone()),
        );
        return (Action::Wait(WAIT_MAX), reason.and(Clause::AwaitingRecovery));
    }

    if inputs.is_complete && rollout.is_live() {
        (Action::Advance, Reason::default())
    } else {
        (Action::Run, Reason::default())
    }
}

/// Replaces an action that would do harm, or is not possible, with a wait or a hold in place.
fn restrict(inputs: &Inputs<'_>, (action, reason): ActionWithReason) -> ActionWithReason {
    let plan = &inputs.rollout.plan;
    let checkpoint = inputs.checkpoint;
    let rejection = match action {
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

    // This is the action if the rollout cannot move back. An outage of the whole service often ends
    // by itself, so a rollout below 100% waits for that before it is held.
    let in_place = if reason.cause == Cause::ServiceWorse && !inputs.rollout.has_all_traffic() {
        Action::Wait(WAIT_MAX)
    } else {
        Action::Hold
    };

    // A control that has lost capacity may fail more calls than the canary does, so the rollback is
    // first tried at the first step. A paused rollout makes no trial, because the trial would end
    // the pause.
    let needs_trial = action == Action::RollBack
        && !inputs.has_control_capacity
        && reason.cause != Cause::CanaryGone
        && inputs.rollout.step > Some(0)
        && inputs.rollout.state != State::Paused;

    let reject = |fallback, reason: Reason, clauses| (fallback, reason.and(rejection(clauses)));

    if let Some(control) = inputs.worse_control() {
        return reject(in_place, reason, control.clauses);
    }
    if checkpoint.is_rollback_unsafe && (action == Action::StepBack || needs_trial) {
        return reject(in_place, reason, vec![Clause::ControlWasWorse]);
    }
    if plan.report_only {
        return reject(Action::Hold, reason, vec![Clause::ReportOnly]);
    }
    if let Some(blocker) = (inputs.blocker)(action) {
        return reject(Action::Hold, reason, blocker.clauses);
    }

    if needs_trial {
        (Action::TryRollBack, reason)
    } else {
        (action, reason)
    }
}

impl Findings {
    /// The reason of the first signal with this classification.
    pub(crate) fn find(&self, classification: Classification) -> Option<Reason> {
        self.signals
            .iter()
            .find(|(found, _)| *found == classification)
            .map(|(_, reason)| reason.clone())
    }

    /// Whether only the control makes the service worse. Giving more calls to the canary then ends
    /// the harm.
    fn is_control_the_cause(&self) -> bool {
        self.worse_control.is_some() && self.only_degraded_side == Some(Side::Control)
    }
}

impl Inputs<'_> {
    /// The reason of the first signal with this classification. A service does not count while only
    /// its control does harm, because each wait would prolong that.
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

    fn phase(&self) -> Option<Phase> {
        self.step.map(|step| step.phase)
    }

    fn is_stepped_back(&self) -> bool {
        self.rollout.stepped_back_from.is_some()
    }

    /// Whether a shipped release is above the share of the bake. Only at that share can it be
    /// compared with its control again.
    fn is_above_repeated_bake(&self) -> bool {
        self.rollout.has_shipped && self.phase() > Some(Phase::Bake)
    }

    /// Whether a rollback takes the place of a hold. A pipeline must end, but not by giving all
    /// calls to a control that is known to be unfit.
    fn prefers_rollback_to_hold(&self) -> bool {
        let rollout = self.rollout;
        // After a rollout has shipped, no pipeline is waiting for it.
        let is_awaited = rollout.state != State::Paused && !rollout.has_shipped;
        let is_control_usable = self.has_control_capacity && !self.checkpoint.is_rollback_unsafe;
        rollout.plan.if_held == IfHeld::RollBack && is_awaited && is_control_usable
    }

    /// Whether a canary is worse in a service whose control is not.
    fn is_other_canary_worse(&self) -> bool {
        self.services
            .iter()
            .filter(|service| service.worse_control.is_none())
            .flat_map(|service| &service.signals)
            .any(|(classification, _)| *classification >= Classification::WorseMean)
    }
}
