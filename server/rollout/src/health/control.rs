//! Finds out whether the control is the worse release. The rollout must then not give it calls.

use prost::Message;
use trimtab_load::rate::ALPHA;
use trimtab_load::threshold::Threshold;

use super::Health;
use crate::assessment::{Classification, Context, ControlFeatureLoss};
use crate::finding::Control;
use crate::sides::{Side, Sides};
use crate::statistics::tally::{Breakdown, Tally};
use crate::step::{MINUTE, SETTLING};

/// The control's calls without a success, against those of the canary.
const CONTROL_FAULT_THRESHOLD: Threshold = Threshold::new(1.5, 0.01);

/// A canary's wrong responses outweigh the control's calls without a success only up to this
/// fraction. The canary may have removed a trait on purpose, and that must not cause a rollback to
/// a control that fails many calls.
const OUTWEIGHED_FAULT_RATE_MAX: f64 = 0.05;

/// All calls without a success after a step back, against those before it.
const STEP_BACK_FAULT_THRESHOLD: Threshold = Threshold::new(1.25, 0.01);

/// The levels of Fisher's test at which a step back is not made, and at which it is undone.
const BLOCK_STEP_BACK_ALPHA: f64 = 0.2;
const UNDO_STEP_BACK_ALPHA: f64 = 0.01;

/// Each release's rate of unsuccessful requests when the control was last found worse.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Unsuccessful {
    #[prost(double, tag = "1")]
    canary: f64,
    #[prost(double, tag = "2")]
    control: f64,
}

/// The calls of both releases in some intervals.
#[derive(Clone, Copy)]
struct ReleaseComparison {
    /// The part of the calls without a success.
    unsuccessful: Sides<f64>,
    /// The fraction of the calls without a success, less the redirects and client errors that the
    /// service has always had. `None` if the release had no call.
    impact: Sides<Option<f64>>,
    /// The probability that an equal control would look so bad.
    p_value: f64,
}

impl Health {
    /// Finds how the control is worse than the canary, if it is.
    ///
    /// If the `is_canary_failing`, the control's latency does not count, because a slow answer is better
    /// than an error.
    ///
    /// The canary's `bad_response_rate` may be errors with the status 200. So a few errors of the
    /// control do not count if the canary has more wrong responses. In the same way, the control's
    /// `loss` of a trait counts only if it harms more calls than the canary does.
    pub(crate) fn worse_control(
        &self,
        context: &Context<'_>,
        is_canary_failing: bool,
        bad_response_rate: f64,
        loss: Option<ControlFeatureLoss>,
    ) -> Option<Control> {
        let canary: Tally = self
            .window
            .last(MINUTE)
            .map(|period| period.unsuccessful.canary.all)
            .sum();
        let canary_impact = canary.mean().unwrap_or(0.0) + bad_response_rate;
        if let Some(loss) =
            loss.filter(|loss| loss.fraction > CONTROL_FAULT_THRESHOLD.above(canary_impact))
        {
            return Some(loss.finding);
        }

        let problem = if let Some(Unsuccessful { canary, control }) = self.state.control_problem {
            let is_outweighed =
                self.state.control_faults < bad_response_rate.min(OUTWEIGHED_FAULT_RATE_MAX);
            (!is_outweighed).then(|| Control::Unsuccessful(Sides::new(canary, control)))
        } else if is_canary_failing {
            None
        } else {
            self.slow_control()
        };
        problem.or_else(|| self.step_back_regression(context))
    }

    /// Checks whether the control was far slower than both its baseline and the canary for a whole
    /// minute. An idle control needs some time to warm up.
    fn slow_control(&self) -> Option<Control> {
        let latency = self
            .last_minute()?
            .map(|values| values.latency.mean())
            .both()?;
        let compared = latency.canary.max(self.state.baseline.latency?);
        let threshold = self.latency_threshold()?.above(compared);

        let is_sustained = self.persists_for_a_minute(Side::Control, |quarter| {
            quarter.latency.mean().is_none_or(|mean| mean > threshold)
        });
        (latency.control > threshold && is_sustained).then_some(Control::Slow { ms: latency })
    }

    /// Checks whether the step back itself has made more calls fail. The canary may have too few
    /// calls now to show that it is the better release.
    fn step_back_regression(&self, context: &Context<'_>) -> Option<Control> {
        let before = self.state.before_step_back?;
        // A shorter time is not compared, because faults can come in bursts.
        if context.clock.seen < MINUTE {
            return None;
        }

        let last_minute: Sides<Tally> = Sides::from_fn(|side| {
            let periods = self.window.last(MINUTE);
            periods.map(|period| period.unsuccessful[side].all).sum()
        });

        // Fewer calls cannot have made the canary worse. If its fault has grown by itself, an undo
        // would do harm. So the canary counts with at most the rate from before the step back.
        let rate_before = before.mean()?;
        let Tally { total, requests } = last_minute.canary;
        let counted = last_minute.control + Tally::new(total.min(rate_before * requests), requests);

        let baseline_faults = self.state.baseline.client_faults();
        let threshold = STEP_BACK_FAULT_THRESHOLD.above(rate_before - baseline_faults);
        let is_worse = counted.mean()? - baseline_faults > threshold
            && counted.to_rate().p_value_above(before.to_rate()) < UNDO_STEP_BACK_ALPHA;
        is_worse.then(|| Control::HarmfulStepBack {
            before: before.to_rate().fraction(),
            after: self.unsuccessful(MINUTE).to_rate().fraction(),
        })
    }

    /// Finds out whether the control has clearly more calls without a success than the canary, and
    /// stores that in the state. The finding is cleared only after a whole minute within the
    /// threshold. If the control has no calls, its last known rate counts.
    pub(super) fn compare_control(&mut self, context: &Context<'_>) {
        // Refusing a step back needs less proof than making one, so the weaker level
        // `BLOCK_STEP_BACK_ALPHA` applies while a step back may be near. It does not apply during a
        // step back, where chance would often undo a step back that was right.
        let can_step_back = context.rollout.stepped_back_from.is_none()
            && self.assess_recent(context).classification > Classification::Skipped;

        let minute = self.compare_sides(MINUTE);
        let worse = if minute.is_control_worse(ALPHA) {
            Some(minute)
        } else if can_step_back {
            let minutes = self.compare_sides(SETTLING);
            minutes
                .is_control_worse(BLOCK_STEP_BACK_ALPHA)
                .then_some(minutes)
        } else {
            None
        };

        let state = &mut self.state;
        if let Some(worse) = worse {
            state.control_faults = worse.impact.control.unwrap_or(0.0);
            let Sides { canary, control } = worse.unsuccessful;
            state.control_problem = Some(Unsuccessful { canary, control });
        } else if let Some(canary) = minute.impact.canary
            && self.window.last(MINUTE).len() == MINUTE as usize
            && minute.impact.control.unwrap_or(state.control_faults)
                <= CONTROL_FAULT_THRESHOLD.above(canary)
        {
            state.control_problem = None;
        }
    }

    /// Compares the releases in the last `count` intervals.
    fn compare_sides(&self, count: u32) -> ReleaseComparison {
        let periods = self.window.last(count);
        let all: Sides<Breakdown> = Sides::from_fn(|side| {
            periods
                .clone()
                .map(|period| &period.unsuccessful[side])
                .sum()
        });
        let failed: Sides<Breakdown> =
            Sides::from_fn(|side| periods.clone().map(|period| &period.failed[side]).sum());

        // The control is compared without its worst part. Otherwise one bad machine would make the
        // control look worse, and protect a bad canary from its rollback.
        let [unsuccessful, failed] = [&all, &failed]
            .map(|sides| Sides::new(sides.canary.all, sides.control.without_worst()));
        let p_value = |sides: Sides<Tally>| {
            sides
                .control
                .to_rate()
                .p_value_above(sides.canary.to_rate())
        };

        let baseline_faults = self.state.baseline.client_faults();
        ReleaseComparison {
            impact: Sides::from_fn(|side| {
                let unusual = unsuccessful[side].mean()? - baseline_faults;
                Some(unusual.max(failed[side].mean().unwrap_or(0.0)))
            }),
            p_value: p_value(unsuccessful).min(p_value(failed)),
            unsuccessful: all.map(|side| side.all.mean().unwrap_or(0.0)),
        }
    }
}

impl ReleaseComparison {
    fn is_control_worse(&self, alpha: f64) -> bool {
        self.p_value < alpha
            && self
                .impact
                .both()
                .is_some_and(|impact| impact.control > CONTROL_FAULT_THRESHOLD.above(impact.canary))
    }
}
