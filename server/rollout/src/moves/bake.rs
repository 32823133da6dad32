//! Turns the move that a rollout would make into the verdict of a bake, which moves no calls.

use trimtab_registry::rollout::{Cause, Finding, IfNoData, Move};

use super::{Action, Decided, Situation, add_sentences};
use crate::step::WAIT_MAX;

/// The longest wait of a bake. Some waits of a rollout have no limit while calls are missing, but
/// the script that has started a bake must get an answer.
const WAITED_MAX: u32 = 2 * WAIT_MAX;

pub(super) fn decide(situation: &Situation<'_>, (action, finding): Decided) -> Decided {
    let plan = &situation.rollout.plan;
    let needs_baseline = plan.judges_only_service() && plan.if_no_data == IfNoData::Hold;
    let missing_baseline = if needs_baseline {
        situation.unjudged_service
    } else {
        None
    };

    let is_over = match action {
        // Without a baseline the bake cannot pass, so it ends early. It still runs for a minute, to
        // see whether the control fails.
        Action::Run | Action::Wait(_) if missing_baseline.is_some() => situation.has_seen_a_minute,
        Action::Run => false,
        Action::Wait(limit) => situation.past.waited_intervals > limit.min(WAITED_MAX),
        _ => true,
    };

    // A worse control takes precedence over all other verdicts. A script rolls back after most of
    // those, which would give all calls to that control.
    let mut services = situation.services.iter();
    if let Some(control) = situation.worse_control()
        && (is_over || services.any(|service| service.is_control_the_cause()))
    {
        let finding = add_sentences(control, "A rollback may do harm");
        return (Action::EndBake(Move::GiveUp), finding);
    }

    if !is_over {
        return (action, finding);
    }

    let (verdict, finding) = match (action, missing_baseline) {
        (Action::RollBack | Action::StepBack, _) => (Move::Fail, finding),
        (_, Some(reason)) => {
            let message = format!("above 50%, only the whole service can be judged, but {reason}");
            (Move::GiveUp, Finding::new(Cause::Analysis, message))
        }
        (Action::Advance, None) => (Move::Pass, finding),
        (_, None) => (Move::GiveUp, finding),
    };
    (Action::EndBake(verdict), finding)
}
