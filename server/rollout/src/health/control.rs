//! Finds out whether the control is the worse release. The rollout must then not give it calls.

use trimtab_load::threshold::Threshold;
use trimtab_proto::v1::MetricUnit;

use super::Health;
use crate::assessment::{Context, ControlLoss, format_value, percent};
use crate::sides::{Side, Sides};
use crate::statistics::tally::{Breakdown, Tally};
use crate::step::MINUTE;

/// The control's calls without a success, against those of the canary.
const CONTROL_FAULTS: Threshold = Threshold::new(1.5, 0.01);

/// A trait may have been removed on purpose. So no lost trait justifies a rollback to a control
/// with more calls without a success than this.
const FAULTS_DESPITE_TRAITS_MAX: f64 = 0.05;

impl Health {
    /// Says in what the control is worse than the canary. A slow answer is better than an error, so
    /// its latency does not count if the `canary_fails`. The canary's `wrong_responses` may be
    /// errors with the status 200, so a few errors of the control do not count against more of
    /// them. In the same way, the control's `loss` of a trait counts only if it harms more calls
    /// than the canary does.
    pub(crate) fn worse_control(
        &self,
        context: &Context<'_>,
        canary_fails: bool,
        wrong_responses: f64,
        loss: Option<ControlLoss>,
    ) -> Option<String> {
        let minute = self.window.last(MINUTE);
        let of_canary: Tally = minute.map(|period| period.unsuccessful.canary.all).sum();
        let harmed = of_canary.mean().unwrap_or(0.0) + wrong_responses;
        if let Some(loss) = loss.filter(|loss| loss.part > CONTROL_FAULTS.above(harmed)) {
            return Some(loss.message);
        }
        match self.state.control_problem.as_str() {
            "" => self.slow_control(context).filter(|_| !canary_fails),
            _ if self.state.control_faults < wrong_responses.min(FAULTS_DESPITE_TRAITS_MAX) => None,
            problem => Some(problem.to_owned()),
        }
    }

    /// The message, if the control was far slower than both its baseline and the canary for a whole
    /// minute. An idle control needs some time to warm up.
    fn slow_control(&self, context: &Context<'_>) -> Option<String> {
        let latency = self
            .last_minute()?
            .map(|values| values.latency.mean())
            .both()?;
        let compared = latency.canary.max(self.state.baseline.latency?);
        let threshold = self.latency_threshold()?.above(compared);
        let mut quarters = self.quarters(Side::Control);
        let lasts =
            quarters.all(|quarter| quarter.latency.mean().is_none_or(|mean| mean > threshold));
        (latency.control > threshold && lasts).then(|| {
            let shown = latency.map(|value| format_value(MetricUnit::Milliseconds, value));
            let (canary, control) = (&context.canary.group, context.canary.control_names());
            format!(
                "the mean latency of {} {control} is {}, and that of {canary} {}",
                context.canary.service, shown.control, shown.canary
            )
        })
    }

    /// Finds out whether the control has clearly more calls without a success than the canary. Only
    /// a whole minute ends that. If the control has no calls, its last known rate counts.
    pub(super) fn compare_control(&mut self, context: &Context<'_>) {
        let minute = Sides::from_fn(|side| {
            let periods = self.window.last(MINUTE);
            periods
                .map(|period| &period.unsuccessful[side])
                .sum::<Breakdown>()
        });
        let (canary, control) = (minute.canary.all, minute.control.without_worst());
        let state = &mut self.state;
        if control.to_rate().is_worse(canary.to_rate(), CONTROL_FAULTS) && canary.calls > 0.0 {
            let rates = minute.map(|side| percent(side.all.mean().unwrap_or(0.0)));
            state.control_faults = control.mean().unwrap_or(0.0);
            state.control_problem = format!(
                "{} {} has no success in {} of its calls, and {} in {}",
                context.canary.service,
                context.canary.control_names(),
                rates.control,
                context.canary.group,
                rates.canary,
            );
        } else if let Some(canary) = canary.mean()
            && self.window.last(MINUTE).len() == MINUTE as usize
            && control.mean().unwrap_or(state.control_faults) <= CONTROL_FAULTS.above(canary)
        {
            state.control_problem.clear();
        }
    }
}
