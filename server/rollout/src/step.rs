//! What each step of a plan requires, counted in intervals.

use std::time::Duration;

use trimtab_registry::rollout::{Plan, SAFE_SHARE_MAX};
use trimtab_registry::route::WHOLE;

const INTERVAL_SECONDS_MAX: u32 = 5;

/// The intervals of a minute. All windows shrink in proportion if a plan has shorter intervals.
pub(crate) const MINUTE: u32 = 60 / INTERVAL_SECONDS_MAX;

/// The intervals over which latencies, instances and restarts are compared.
pub(crate) const LONG_WINDOW: u32 = 5 * MINUTE;

/// The latency limit of larger steps before the bake. It leaves room for a release that warms up.
const EARLY_LATENCY_LIMIT: f64 = 2.0;

/// The latency limit after the bake. There, instances of the canary have several times the load of
/// the others, so they may be slower. The limit finds calls that hang.
const LATE_LATENCY_LIMIT: f64 = 10.0;

/// The requirements of one step.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Step {
    /// Its index in the plan. The number of steps after the rollout has shipped.
    pub index: u32,
    /// The share of the canary, in parts per 10,000.
    pub share: u32,
    /// The minimum number of judged intervals.
    pub intervals: u32,
    /// The number of intervals after which a step without proof passes, even with few calls.
    pub quiet_intervals: u32,
    /// The factor by which the canary may be slower than the control. `None`: no limit.
    pub latency_limit: Option<f64>,
    /// Whether the failures of the canary must be proven to be within the margin.
    pub needs_proof: bool,
}

impl Step {
    /// The share of the canary, from 0 to 1.
    pub(crate) fn part(&self) -> f64 {
        f64::from(self.share) / f64::from(WHOLE)
    }

    /// The step with this index.
    pub fn of(plan: &Plan, index: u32) -> Self {
        let (share, bake) = (plan.share(index), plan.bake_step());
        let limit = 1.0 + f64::from(plan.max_slowdown_percent) / 100.0;
        let (seconds, latency_limit) = match index {
            _ if index == bake => (plan.bake_seconds, Some(limit)),
            _ if index > bake => (2 * plan.step_seconds, Some(limit.max(LATE_LATENCY_LIMIT))),
            _ => {
                let limit = limit.max(EARLY_LATENCY_LIMIT);
                (
                    plan.step_seconds,
                    (share >= SAFE_SHARE_MAX).then_some(limit),
                )
            }
        };
        let intervals = intervals_of(plan, seconds);
        Self {
            index,
            share,
            intervals,
            quiet_intervals: (5 * intervals_of(plan, plan.step_seconds)).min(5 * MINUTE),
            latency_limit,
            needs_proof: index == bake,
        }
    }
}

/// The time of one judged interval: 5 s, or the time of a step if that is shorter.
pub fn interval(plan: &Plan) -> Duration {
    Duration::from_secs(interval_seconds(plan).into())
}

pub(crate) fn interval_seconds(plan: &Plan) -> u32 {
    plan.step_seconds.clamp(1, INTERVAL_SECONDS_MAX)
}

/// The intervals that cover a time.
pub(crate) fn intervals_of(plan: &Plan, seconds: u32) -> u32 {
    seconds.div_ceil(interval_seconds(plan))
}

/// The intervals that a step may wait beyond its time: 1.5 times the bake, and at most 15 minutes.
pub(crate) fn patience(plan: &Plan) -> u32 {
    intervals_of(plan, (plan.bake_seconds * 3).div_ceil(2).min(15 * 60))
}
