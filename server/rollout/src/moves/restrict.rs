//! Blocks the moves that would be unsafe, or that the registry would reject.

use trimtab_registry::rollout::Cause;

use super::{Action, ActionWithReason, Inputs};
use crate::reason::{Clause, Reason};
use crate::step::{WAIT_MAX, wait_limit};

/// Replaces an unsafe or impossible action with a wait, a hold or a trial rollback.
pub(super) fn restrict(
    inputs: &Inputs<'_>,
    (action, reason): ActionWithReason,
) -> ActionWithReason {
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
    if inputs.is_fleet_too_small {
        return reject(Action::Hold, reason, vec![Clause::FleetTooSmall]);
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
