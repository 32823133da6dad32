//! Ranks the releases, which tells the decision table which way traffic can safely move.

use super::Health;
use crate::assessment::Context;
use crate::sides::{Side, Sides};
use crate::step::{FAIR_COMPARISON, INTERVALS_PER_MINUTE, SETTLING};

/// How a release is doing, from best to worst.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Condition {
    #[default]
    Healthy,
    /// It recently exceeded a threshold, although that may be noise or a shared problem.
    Degraded,
    /// It's a control that has yet to show that it can take more traffic after a step back.
    Unproven,
    /// It clearly has a problem that the other release doesn't.
    Failing,
}

impl Health {
    /// Returns each release's condition. At most one of them is [`Condition::Failing`].
    pub(crate) fn conditions(&self, context: &Context<'_>) -> Sides<Condition> {
        let failing = Side::BOTH
            .into_iter()
            .find(|side| self.fails_alone(context, *side));

        Sides::from_fn(|side| match side {
            _ if failing == Some(side) => Condition::Failing,
            Side::Control
                if context.rollout.phase.is_descending() && self.is_control_unproven() =>
            {
                Condition::Unproven
            }
            Side::Canary if self.state.canary_problem.is_some() => Condition::Degraded,
            _ if self.is_degraded(side, INTERVALS_PER_MINUTE) => Condition::Degraded,
            _ if self.is_degraded(side, SETTLING) => Condition::Degraded,
            _ => Condition::Healthy,
        })
    }

    fn fails_alone(&self, context: &Context<'_>, side: Side) -> bool {
        if self.find_failing_canary(context).is_some() {
            return side == Side::Canary;
        }

        let is_comparable = context.rollout.phase.detour().is_none()
            || context.elapsed_intervals >= FAIR_COMPARISON;
        let other = self.sum_side(side.other(), INTERVALS_PER_MINUTE);
        is_comparable
            && other.failures.requests > 0.0
            && !self.exceeds_baseline_threshold(other)
            && self.persists_for_a_minute(side, |values| self.exceeds_baseline_threshold(values))
    }

    pub(super) fn is_degraded(&self, side: Side, count: u32) -> bool {
        self.exceeds_baseline_threshold(self.sum_side(side, count))
    }
}
