//! Turns the move that a rollout would make into the verdict of a bake, which moves no calls.

use trimtab_registry::rollout::{Cause, Finding, IfNoData, Move};

use super::{Action, Decided, Situation, with};
use crate::step::WAIT_MAX;

/// Some waits of a rollout have no limit while calls are missing. A script must get an answer.
const WAITED_MAX: u32 = 2 * WAIT_MAX;

pub(super) fn decide(situation: &Situation<'_>, (action, finding): Decided) -> Decided {
    let plan = &situation.rollout.plan;
    let is_over = match action {
        Action::Run => false,
        Action::Wait(limit) => situation.past.waited_intervals > limit.min(WAITED_MAX),
        _ => true,
    };

    // A script rolls back after most other verdicts, so it must learn this one first.
    let mut services = situation.services.iter();
    if let Some(control) = situation.worse_control()
        && (is_over || services.any(|service| service.is_control_the_cause()))
    {
        let finding = with(control, "A rollback may do harm");
        return (Action::EndBake(Move::GiveUp), finding);
    }

    if let Some(reason) = situation.unjudged_service
        && plan.judges_only_service()
        && plan.if_no_data == IfNoData::Hold
    {
        let message = format!("above 50%, only the whole service can be judged, but {reason}");
        let finding = Finding::new(Cause::Analysis, message);
        return (Action::EndBake(Move::GiveUp), finding);
    }

    let verdict = match action {
        _ if !is_over => return (action, finding),
        Action::Advance => Move::Pass,
        Action::RollBack | Action::StepBack => Move::Fail,
        _ => Move::GiveUp,
    };
    (Action::EndBake(verdict), finding)
}
