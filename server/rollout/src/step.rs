//! Step requirements and analysis window lengths, both measured in intervals.

use std::cmp::Ordering;
use std::time::Duration;

use trimtab_registry::rollout::Plan;
use trimtab_registry::route::WHOLE;

const INTERVAL_SECONDS_MAX: u32 = 5;

/// Upper bound on [`wait_limit`], before it's converted to intervals.
const WAIT_SECONDS_MAX: u32 = 15 * 60;

/// Intervals per minute. If a plan uses shorter intervals, all windows shrink proportionally.
pub(crate) const INTERVALS_PER_MINUTE: u32 = 60 / INTERVAL_SECONDS_MAX;

/// Intervals that the canary has to improve after a regression in an average, such as latency.
pub(crate) const TREND: u32 = 2 * INTERVALS_PER_MINUTE;

/// Intervals until the releases can be compared after a step back or a return. Requests sent at the
/// old weights get a minute to complete, and the comparison covers the next minute.
pub(crate) const FAIR_COMPARISON: u32 = 2 * INTERVALS_PER_MINUTE;

/// Intervals that a condition must persist before a rollout acts on it without statistical proof.
pub(crate) const SETTLING: u32 = 3 * INTERVALS_PER_MINUTE;

/// The window, in intervals, for comparing means, instances and restarts.
pub(crate) const LONG_WINDOW: u32 = 5 * INTERVALS_PER_MINUTE;

/// Per-interval decay factor. A sum that decays at this rate mostly reflects the last
/// [`LONG_WINDOW`].
pub(crate) const DECAY: f64 = 1.0 - 1.0 / LONG_WINDOW as f64;

/// Maximum number of intervals that a step waits for a service to recover or a mean to improve.
pub(crate) const WAIT_MAX: u32 = 15 * INTERVALS_PER_MINUTE;

/// Minimum number of observations needed to evaluate a mean.
///
/// With fewer, the sign test can't reach even the loosest per-method significance level. Windows
/// retain twice this many regardless of age.
pub(crate) const OBSERVATIONS_MIN: usize = 10;

/// The requirements of one step.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Step {
    /// The step's index in the plan, or the number of steps once the rollout has shipped.
    pub index: u32,
    /// The canary's share, in basis points.
    pub share: u32,
    /// Minimum number of intervals to analyze.
    pub intervals: u32,
    pub(crate) stage: Stage,
    /// Whether this is a bake above 50%. The releases' loads are too uneven for a close comparison,
    /// so the verdict depends on the baseline.
    pub(crate) relies_on_baseline: bool,
}

/// A step's position relative to the bake.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Stage {
    BeforeBake,
    /// Both releases have about the same load per instance.
    Bake,
    /// The canary has several times the control's load per instance.
    AfterBake,
    /// The canary has all traffic, so there is no control to compare against.
    FullTraffic,
}

impl Step {
    /// Returns the plan's step at `index`.
    pub fn new(plan: &Plan, index: u32) -> Self {
        let share = plan.share(index);
        let bake = plan.bake_step();
        let (stage, seconds) = match index.cmp(&bake) {
            Ordering::Less => (Stage::BeforeBake, plan.step_seconds),
            Ordering::Equal => (Stage::Bake, plan.bake_seconds),
            Ordering::Greater if share < WHOLE => (Stage::AfterBake, 2 * plan.step_seconds),
            Ordering::Greater => (Stage::FullTraffic, 2 * plan.step_seconds),
        };

        // A standalone bake runs at its plan's last step, for the requested duration. It only
        // reaches the lower steps by stepping back, and those last no longer than a default bake.
        let is_starting_share = plan.is_bake && index as usize + 1 == plan.steps.len();
        let seconds = if is_starting_share {
            plan.bake_seconds
        } else if plan.is_bake {
            seconds.min(Plan::default().bake_seconds)
        } else {
            seconds
        };

        Self {
            index,
            share,
            intervals: intervals_for(plan, seconds),
            stage,
            relies_on_baseline: is_starting_share && stage > Stage::Bake,
        }
    }

    /// Returns the canary's share as a fraction from 0 to 1.
    pub(crate) fn fraction(&self) -> f64 {
        f64::from(self.share) / f64::from(WHOLE)
    }
}

/// Returns the analysis interval: 5 seconds, or the step duration if that is shorter.
pub fn interval(plan: &Plan) -> Duration {
    Duration::from_secs(interval_seconds(plan).into())
}

/// Returns a warning if the plan's steps are short enough to shrink the analysis windows.
pub fn short_interval_warning(plan: &Plan) -> Option<String> {
    let cause = if plan.is_bake {
        "this bake is shorter than a minute".to_owned()
    } else {
        format!("--step-time is below {INTERVAL_SECONDS_MAX} s")
    };
    (interval_seconds(plan) < INTERVAL_SECONDS_MAX).then(|| {
        format!(
            "{cause}; one-minute analysis windows are shortened to {}, leaving less warm-up time",
            describe_time(plan, INTERVALS_PER_MINUTE)
        )
    })
}

pub(crate) fn interval_seconds(plan: &Plan) -> u32 {
    plan.step_seconds.clamp(1, INTERVAL_SECONDS_MAX)
}

/// Converts seconds to intervals, rounding up.
pub(crate) fn intervals_for(plan: &Plan, seconds: u32) -> u32 {
    seconds.div_ceil(interval_seconds(plan))
}

/// Formats a number of intervals as a duration, such as "60 s" or "3 min".
pub(crate) fn describe_time(plan: &Plan, intervals: u32) -> String {
    format_seconds(interval(plan).saturating_mul(intervals))
}

/// Formats a duration in its largest unit that gives at least 2, such as "90 s" or "3 h".
pub(crate) fn format_seconds(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3_600),
    }
}

/// Returns how many intervals a step may wait for traffic or a conclusive result: 1.5 times the
/// bake duration, up to 15 minutes.
pub(crate) fn wait_limit(plan: &Plan) -> u32 {
    intervals_for(
        plan,
        (plan.bake_seconds * 3).div_ceil(2).min(WAIT_SECONDS_MAX),
    )
}
