//! What each step of a plan requires, and the windows of the judge. Both are counted in intervals.

use std::time::Duration;

use trimtab_registry::rollout::Plan;
use trimtab_registry::route::WHOLE;

const INTERVAL_SECONDS_MAX: u32 = 5;

/// The intervals of a minute. All windows shrink in proportion if a plan has shorter intervals.
pub(crate) const MINUTE: u32 = 60 / INTERVAL_SECONDS_MAX;

/// A canary that is worse in a mean gets so long to show that it improves.
pub(crate) const TREND: u32 = 2 * MINUTE;

/// A state must last so long before a rollout acts on it, unless there is proof.
pub(crate) const SETTLING: u32 = 3 * MINUTE;

/// The intervals over which means, instances and restarts are compared.
pub(crate) const LONG_WINDOW: u32 = 5 * MINUTE;

/// A sum that is multiplied by this in each interval remembers about a [`LONG_WINDOW`].
pub(crate) const DECAY: f64 = 1.0 - 1.0 / LONG_WINDOW as f64;

/// The longest time that a step waits for a service to recover, or for a mean to improve.
pub(crate) const WAIT_MAX: u32 = 15 * MINUTE;

/// The observations that a mean needs. With fewer, the sign test cannot even make a detail
/// inconclusive. The window of a rare method keeps twice as many, however old they are.
pub(crate) const OBSERVATIONS_MIN: usize = 10;

/// The requirements of one step.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Step {
    /// The index of the step in the plan. After the rollout has shipped, this is the number of
    /// steps.
    pub index: u32,
    /// The share of the canary, in parts per 10,000.
    pub share: u32,
    /// The minimum number of judged intervals.
    pub intervals: u32,
    pub(crate) phase: Phase,
    /// Whether a bake passes or fails at this step, although the releases' loads are too different
    /// for a close comparison.
    pub(crate) relies_on_baseline: bool,
}

/// The place of a step in its plan.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Phase {
    BeforeBake,
    /// The instances of both releases have about the same load.
    Bake,
    /// Each instance of the canary has several times the load of one of the control.
    AfterBake,
    /// The canary is not compared with its control: it has all traffic.
    FullTraffic,
}

impl Step {
    /// The step with this index.
    pub fn new(plan: &Plan, index: u32) -> Self {
        let share = plan.share(index);
        let bake = plan.bake_step();
        let (phase, seconds) = match index {
            _ if index < bake => (Phase::BeforeBake, plan.step_seconds),
            _ if index == bake => (Phase::Bake, plan.bake_seconds),
            _ if share < WHOLE => (Phase::AfterBake, 2 * plan.step_seconds),
            _ => (Phase::FullTraffic, 2 * plan.step_seconds),
        };

        // A bake's duration applies to its starting share. The steps below it are only for
        // stepping back, and take no longer than they do by default.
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
            phase,
            relies_on_baseline: is_starting_share && phase > Phase::Bake,
        }
    }

    /// The share of the canary, from 0 to 1.
    pub(crate) fn fraction(&self) -> f64 {
        f64::from(self.share) / f64::from(WHOLE)
    }
}

/// The time of one judged interval: 5 s, or the time of a step if that is shorter.
pub fn interval(plan: &Plan) -> Duration {
    Duration::from_secs(interval_seconds(plan).into())
}

/// Tells the operator if the steps of a plan are so short that the windows of the judge shrink.
pub fn short_interval_warning(plan: &Plan) -> Option<String> {
    let cause = if plan.is_bake {
        "this bake is shorter than a minute".to_owned()
    } else {
        format!("--step-time is below {INTERVAL_SECONDS_MAX} s")
    };
    (interval_seconds(plan) < INTERVAL_SECONDS_MAX).then(|| {
        format!(
            "{cause}, so each minute in the rules of this rollout lasts only {}. A release has less \
             time to warm up",
            describe_time(plan, MINUTE)
        )
    })
}

pub(crate) fn interval_seconds(plan: &Plan) -> u32 {
    plan.step_seconds.clamp(1, INTERVAL_SECONDS_MAX)
}

/// The intervals that cover a time.
pub(crate) fn intervals_for(plan: &Plan, seconds: u32) -> u32 {
    seconds.div_ceil(interval_seconds(plan))
}

/// The length of some intervals, such as "60 s" or "3 min".
pub(crate) fn describe_time(plan: &Plan, intervals: u32) -> String {
    match intervals.saturating_mul(interval_seconds(plan)) {
        seconds @ 120.. => format!("{} min", seconds / 60),
        seconds => format!("{seconds} s"),
    }
}

/// The intervals that a step may wait for calls or for an answer of a signal: 1.5 times the bake,
/// and at most 15 minutes.
pub(crate) fn wait_limit(plan: &Plan) -> u32 {
    intervals_for(plan, (plan.bake_seconds * 3).div_ceil(2).min(15 * 60))
}
