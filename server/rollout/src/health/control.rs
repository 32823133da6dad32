//! Detects when the control is the worse release, so that traffic isn't shifted back to it.

use trimtab_load::rate::ALPHA;
use trimtab_load::threshold::Threshold;

use super::Health;
use super::comparison::{Comparison, Significance};
use super::faults::Evidence;
use crate::assessment::{Classification, Context, ControlFeatureLoss};
use crate::finding::Control;
use crate::sides::{Side, Sides};
use crate::statistics::tally::{Breakdown, Tally};
use crate::step::{INTERVALS_PER_MINUTE, SETTLING};

/// Threshold for the control's non-success rate, relative to the canary's.
const CONTROL_FAULT_THRESHOLD: Threshold = Threshold::new(1.5, 0.01);

/// The control fault rate below which missing canary response features can still justify a
/// rollback.
///
/// The canary may have removed a feature on purpose. That must not trigger a rollback to a control
/// with a high error rate.
const OUTWEIGHED_FAULT_RATE_MAX: f64 = 0.05;

/// Threshold for the service's non-success rate after a step back, relative to the rate before it.
const STEP_BACK_FAULT_THRESHOLD: Threshold = Threshold::new(1.25, 0.01);

/// The control counts as working below this non-success rate. It only has to show that it isn't
/// broken, since it may be suffering from a dependency that the canary overloads.
const WORKING_FAULT_RATE_MAX: f64 = 0.75;

/// A degraded control blocks further steps back at this multiple of the canary's latency.
const SLOWER_RATIO: f64 = 1.5;

impl Health {
    /// Returns a finding if the control is worse than the canary.
    ///
    /// When both releases have problems, these rules decide which release is worse:
    ///
    /// - The control's latency is ignored if `is_canary_failing` or a step back showed as much,
    ///   since a slow response beats an error.
    /// - A low control error rate is ignored if the canary's `bad_response_rate` is higher. Canary
    ///   responses with missing features may be errors returned with status 200.
    /// - A feature missing from the control's responses (`loss`) only counts if it affects a larger
    ///   fraction of requests than the canary's problems do.
    pub(crate) fn worse_control(
        &self,
        context: &Context<'_>,
        is_canary_failing: bool,
        bad_response_rate: f64,
        loss: Option<ControlFeatureLoss>,
    ) -> Option<Control> {
        if let Some(loss) = loss {
            let canary_faults = self.sum_faults(INTERVALS_PER_MINUTE).canary.started();
            let canary_impact = canary_faults.mean().unwrap_or(0.0) + bad_response_rate;
            if loss.fraction > CONTROL_FAULT_THRESHOLD.above(canary_impact) {
                return Some(loss.finding);
            }
        }

        let problem = if let Some(Evidence { canary, control }) = self.state.control_problem {
            let rates = Sides::new(canary, control).map(|faults| faults.mean().unwrap_or(0.0));
            let is_outweighed =
                self.state.control_fault_rate < bad_response_rate.min(OUTWEIGHED_FAULT_RATE_MAX);
            (!is_outweighed).then_some(Control::Unsuccessful(rates))
        } else if is_canary_failing || self.state.canary_problem.is_some() {
            None
        } else {
            self.find_slow_control()
        };
        problem.or_else(|| self.find_step_back_regression(context))
    }

    /// Returns a finding if the control is far slower than both the baseline and the canary.
    ///
    /// The slowdown must last a full minute, because an idle control needs time to warm up.
    fn find_slow_control(&self) -> Option<Control> {
        let latency = self.last_minute_latency()?;
        let reference_latency = latency.canary.max(self.state.baseline.latency_ms?);
        let threshold = self.latency_threshold()?.above(reference_latency);

        let is_sustained = self.persists_for_a_minute(Side::Control, |quarter| {
            quarter.latency.mean().is_none_or(|mean| mean > threshold)
        });
        (latency.control > threshold && is_sustained).then_some(Control::Slow {
            latency_ms: latency,
        })
    }

    /// Returns a finding if stepping back increased the service's rate of unsuccessful requests.
    ///
    /// Comparing the control with the canary can miss such an increase, since the canary may now
    /// receive very little traffic.
    fn find_step_back_regression(&self, context: &Context<'_>) -> Option<Control> {
        let before = self.state.before_step_back?;
        // Wait for a full minute of data, because errors can be bursty.
        if context.clock.observed_intervals < INTERVALS_PER_MINUTE {
            return None;
        }

        let last_minute = self.sum_faults(INTERVALS_PER_MINUTE);

        // If the canary has gotten worse since the step back, receiving less traffic can't be the
        // cause. Cap the canary's rate at `rate_before`, so that its extra errors don't undo the
        // step back.
        let rate_before = before.mean()?;
        let Tally { total, requests } = last_minute.canary.started();
        let capped_faults =
            last_minute.control.started() + Tally::new(total.min(rate_before * requests), requests);

        let is_worse = self
            .compare(capped_faults, before)
            .exceeds(STEP_BACK_FAULT_THRESHOLD, Significance::Moderate.alpha());
        let after = self.sum_unsuccessful(INTERVALS_PER_MINUTE);
        is_worse.then(|| Control::HarmfulStepBack {
            before: before.to_rate().fraction(),
            after: after.to_rate().fraction(),
        })
    }

    /// Records whether the control's non-success rate is significantly higher than the canary's.
    ///
    /// The finding only clears after a full minute within the threshold. A control without traffic
    /// keeps its last known rate.
    pub(super) fn update_control_problem(&mut self, context: &Context<'_>) {
        // This runs throughout a healthy rollout, and a false positive blocks stepping back, so it
        // needs even more than strong evidence.
        let mut windows = vec![(INTERVALS_PER_MINUTE, ALPHA)];
        // Weaker evidence is enough if the service is degraded.
        let is_degraded = self.assess_recent(context).classification > Classification::Skipped;
        if is_degraded && context.rollout.phase.detour().is_none() {
            windows.push((SETTLING, Significance::Weak.alpha()));
        } else if is_degraded && context.step.index == 0 {
            // The canary now has too few requests in any one minute to show that the control can't
            // carry its share.
            let settled = self.settled_windows();
            windows.extend(settled.map(|count| (count, Significance::Strong.alpha())));
        }

        for (count, alpha) in windows {
            let comparison = self.compare_sides(count);
            if comparison.exceeds(CONTROL_FAULT_THRESHOLD, alpha) {
                let Sides { canary, control } = self.sum_faults(count).map(|side| side.started());
                self.state.control_problem = Some(Evidence { canary, control });
                self.state.control_fault_rate = comparison.rate.unwrap_or(0.0);
                return;
            }
        }

        if self.state.control_problem.is_some() && self.has_intervals(INTERVALS_PER_MINUTE) {
            let minute = self.compare_sides(INTERVALS_PER_MINUTE);
            let control = minute.rate.unwrap_or(self.state.control_fault_rate);
            let canary = minute.reference;
            if canary.is_some_and(|canary| control <= CONTROL_FAULT_THRESHOLD.above(canary)) {
                self.state.control_problem = None;
            }
        }
    }

    /// Returns whether the control has served few of its requests, or looks worse than the canary.
    /// This needs little evidence, so it can stop further steps back but doesn't undo one.
    pub(super) fn is_control_unproven(&self) -> bool {
        let rate = self.abnormal_rate(self.comparable_faults(SETTLING).control.at_worst());
        // A service without traffic mustn't block the other services in its rollout.
        let may_be_broken =
            rate.map_or(self.has_intervals(1), |rate| rate >= WORKING_FAULT_RATE_MAX);
        let latency = self.last_minute_latency();
        let is_slower = self.is_degraded(Side::Control, INTERVALS_PER_MINUTE)
            && latency.is_some_and(|latency| latency.control > SLOWER_RATIO * latency.canary);
        let faults = self.compare_sides(SETTLING);
        may_be_broken
            || is_slower
            || faults.exceeds(STEP_BACK_FAULT_THRESHOLD, Significance::Weak.alpha())
    }

    /// Returns each release's mean latency, or `None` in the step's first minute.
    fn last_minute_latency(&self) -> Option<Sides<f64>> {
        Sides::from_fn(|side| self.sum_side(side, INTERVALS_PER_MINUTE).latency.mean())
            .both()
            .filter(|_| self.has_intervals(INTERVALS_PER_MINUTE))
    }

    /// Compares the control with the canary over the last `count` intervals.
    fn compare_sides(&self, count: u32) -> Comparison {
        let Sides { canary, control } = self.sum_faults(count);
        let tallies = |canary_faults: &Breakdown, control_faults: &Breakdown| {
            // Exclude the control's worst instance or bucket set, so that one bad machine can't
            // block the rollback of a bad canary.
            let rest = control_faults.without_worst();
            // Newly open requests may be hanging, so only credit them as far as the others succeed.
            let change = control.stream_change;
            let credit = rest.requests * change - rest.total * change.max(0.0);
            Sides::new(
                canary_faults.all.started(canary.stream_change),
                rest.started(credit / control_faults.all.requests.max(1.0)),
            )
        };
        let unsuccessful = tallies(&canary.unsuccessful, &control.unsuccessful);
        let failed = tallies(&canary.failed, &control.failed);
        let p_value = |faults: Sides<Tally>| faults.control.p_value_above(faults.canary);
        let rate = |side: Side| {
            let rate = self.abnormal_rate(unsuccessful[side])?;
            Some(rate.max(failed[side].mean().unwrap_or(0.0)))
        };

        Comparison {
            rate: rate(Side::Control),
            reference: rate(Side::Canary),
            p_value: p_value(unsuccessful).min(p_value(failed)),
        }
    }
}
