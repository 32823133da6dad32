//! Rollout plans, including their defaults and validation.

use super::signal_options::{IgnoreRule, SignalThreshold};
use crate::model::rejection::percent;
use crate::model::route::WHOLE;
use crate::model::validation_error::Invalid;

const STEPS_MAX: usize = 20;
const QUERIES_MAX: usize = 8;
const DAY_SECONDS: u32 = 24 * 60 * 60;

/// Maximum duration of a step, bake or check.
const STEP_DAYS_MAX: u32 = 1;
/// Maximum delay between completing a rollout and tearing down its controls.
const TEARDOWN_DELAY_DAYS_MAX: u32 = 30;

/// Maximum share for the bake step. Beyond this, canary instances are more heavily loaded than
/// control instances, so their latencies aren't comparable.
const BAKE_SHARE_MAX: u32 = WHOLE / 2;

/// How many intervals the shortest analysis window spans.
const BAKE_INTERVALS_MIN: u32 = 12;

/// A rollout's steps and canary analysis settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The canary share at each step, in basis points. Must be 1 to 20 strictly increasing values.
    pub steps: Vec<u32>,
    /// Minimum duration of each step before the bake step. Steps after the bake step take twice as
    /// long.
    pub step_seconds: u32,
    /// Minimum duration of the bake step, which is the last step at or below 50%.
    pub bake_seconds: u32,
    /// The steps to pause after, identified by their shares.
    pub pause_at: Vec<u32>,
    /// Whether to pause after each step so that a deploy job can run its check.
    pub pause_for_checks: bool,
    /// Timeout for a deploy job's check.
    pub check_timeout_seconds: u32,
    /// Signal threshold overrides. If two set the same limit, the later one applies.
    pub thresholds: Vec<SignalThreshold>,
    /// What to do if a step doesn't pass in time.
    pub if_held: IfHeld,
    /// What to do if too few requests are reported.
    pub if_no_data: IfNoData,
    /// Whether to hold the rollout instead of rolling back a failing canary.
    pub report_only: bool,
    /// Signals to ignore, either entirely or for one method or response feature.
    pub ignore: Vec<IgnoreRule>,
    /// Names of operator-defined PromQL queries to include in the analysis.
    pub queries: Vec<String>,
    /// Whether to tolerate traffic that bypasses the weights.
    pub allow_bypass: bool,
    /// How long to wait after completion before tearing down the controls, or `None` to keep them.
    pub teardown_after_seconds: Option<u32>,
    /// Whether this plan is for a bake, which starts at the canary's current share and never
    /// exceeds it. The current share, which may be 100%, becomes the last entry in `steps`. That
    /// step lasts for `bake_seconds`.
    pub is_bake: bool,
    /// Whether the canary is a release that the control replaced, being brought back in an
    /// incident. A revert starts at the last step, and marks the control as rolled back when it
    /// completes.
    pub is_revert: bool,
}

/// What to do if a step doesn't pass in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfHeld {
    /// Hold the rollout.
    Hold,
    /// Roll the canary back.
    RollBack,
}

/// What to do if too few requests have been reported by the end of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfNoData {
    /// Keep waiting for data.
    Hold,
    /// Treat the step as passed.
    Continue,
}

impl Default for Plan {
    /// Returns a plan in which each step's share is at most 5 times the previous step's.
    ///
    /// A bad release is caught at the first step with enough traffic for a verdict. Because the
    /// share grows gradually, that step never sees far more requests than the verdict needs. A bad
    /// release therefore fails roughly the same number of requests however busy the service is. The
    /// 90% step catches releases that only fail under full load.
    fn default() -> Self {
        Self {
            steps: vec![100, 500, 2_500, 5_000, 9_000],
            step_seconds: 60,
            bake_seconds: 600,
            pause_at: Vec::new(),
            pause_for_checks: false,
            thresholds: Vec::new(),
            check_timeout_seconds: 300,
            if_held: IfHeld::Hold,
            if_no_data: IfNoData::Hold,
            report_only: false,
            ignore: Vec::new(),
            queries: Vec::new(),
            allow_bypass: false,
            teardown_after_seconds: None,
            is_bake: false,
            is_revert: false,
        }
    }
}

impl Plan {
    /// Returns the share at `step` in basis points, or 10,000 past the last step.
    pub fn share(&self, step: u32) -> u32 {
        self.steps.get(step as usize).copied().unwrap_or(WHOLE)
    }

    /// Returns the index of the step that a rollout starts at.
    pub fn first_step(&self) -> u32 {
        if self.is_revert {
            self.end().saturating_sub(1)
        } else {
            0
        }
    }

    /// Returns the index past the last step, where the canaries have all traffic.
    pub fn end(&self) -> u32 {
        self.steps.len() as u32
    }

    /// Returns the index of the last step at or below 50%, or 0 if there is none.
    pub fn bake_step(&self) -> u32 {
        let bake = self
            .steps
            .iter()
            .rposition(|share| *share <= BAKE_SHARE_MAX);
        bake.unwrap_or_default() as u32
    }

    /// Returns whether a rollout stops at `step` when it steps back or returns.
    ///
    /// There are up to three such *rungs*:
    ///
    /// - The last step before 100%, which limits the damage if the old release no longer works.
    /// - The bake step, where both releases are equally loaded.
    /// - The first step, where the canary can do the least harm.
    pub fn is_rung(&self, step: u32) -> bool {
        step == 0 || step == self.bake_step() || self.share(step + 1) == WHOLE
    }

    /// Returns whether the plan ignores all of `signal`, rather than only some of its methods.
    pub fn ignores(&self, signal: &str) -> bool {
        self.ignore
            .iter()
            .any(|rule| rule.signal == signal && rule.scope.is_none())
    }

    /// Returns the plan for a bake that starts at `share`. Steps below `share` are kept so that the
    /// bake can step back.
    pub(crate) fn starting_at(&self, share: u32) -> Self {
        let mut plan = self.clone();
        plan.steps.retain(|step| *step < share);
        plan.steps.push(share);

        // Canary analysis needs `BAKE_INTERVALS_MIN` intervals of data, and the step time caps an
        // interval's length. For a short bake, lower that cap so that more intervals fit.
        if plan.bake_seconds < plan.step_seconds {
            plan.step_seconds = (plan.bake_seconds / BAKE_INTERVALS_MIN).max(1);
        }
        plan
    }

    /// Returns whether this plan runs the same analysis as `requested`, for at least as long.
    pub fn covers(&self, requested: &Self) -> bool {
        self.bake_seconds >= requested.bake_seconds && self.has_same_signals(requested)
    }

    /// Returns whether both plans use the same signals and thresholds.
    pub(crate) fn has_same_signals(&self, other: &Self) -> bool {
        let Self {
            steps: _,
            step_seconds: _,
            bake_seconds: _,
            pause_at: _,
            pause_for_checks: _,
            check_timeout_seconds: _,
            thresholds,
            if_held: _,
            if_no_data,
            report_only: _,
            ignore,
            queries,
            allow_bypass,
            teardown_after_seconds: _,
            is_bake: _,
            is_revert: _,
        } = other;

        self.thresholds == *thresholds
            && self.ignore == *ignore
            && self.queries == *queries
            && self.if_no_data == *if_no_data
            && self.allow_bypass == *allow_bypass
    }

    /// Validates the plan.
    ///
    /// # Errors
    ///
    /// Returns an error for the first invalid field.
    pub fn check(&self) -> Result<(), Invalid> {
        self.check_steps()?;
        self.check_pauses()?;

        if self.queries.len() > QUERIES_MAX {
            let rule = format!("must have at most {QUERIES_MAX} entries");
            return Err(Invalid::new("queries", self.queries.len(), rule));
        }

        check_duration("step_time", self.step_seconds, STEP_DAYS_MAX)?;
        check_duration("bake", self.bake_seconds, STEP_DAYS_MAX)?;
        check_duration("check_timeout", self.check_timeout_seconds, STEP_DAYS_MAX)?;
        if let Some(seconds) = self.teardown_after_seconds {
            check_duration("teardown_after", seconds, TEARDOWN_DELAY_DAYS_MAX)?;
        }
        Ok(())
    }

    fn check_pauses(&self) -> Result<(), Invalid> {
        for (index, share) in self.pause_at.iter().enumerate() {
            let is_duplicate = self.pause_at[..index].contains(share);
            if is_duplicate || !self.steps.contains(share) {
                let rule = format!(
                    "must list rollout steps ({}) without duplicates",
                    self.format_steps()
                );
                return Err(Invalid::new("pause_at", format_percent(*share), rule));
            }
        }
        Ok(())
    }

    fn check_steps(&self) -> Result<(), Invalid> {
        let steps = &self.steps;
        if !(1..=STEPS_MAX).contains(&steps.len()) {
            let value = format_args!("{} steps", steps.len());
            return Err(Invalid::new("steps", value, "must contain 1 to 20 steps"));
        }

        // Only a bake may have a step at 100%, because a bake can start after all traffic has been
        // switched.
        let share_max = if self.is_bake { WHOLE } else { WHOLE - 1 };
        let rule = if !steps.iter().all(|share| (1..=share_max).contains(share)) {
            "must be above 0% and below 100% (the final step to 100% is implicit)"
        } else if !steps.is_sorted_by(|earlier, later| earlier < later) {
            "must be strictly increasing"
        } else if self.share(0) > BAKE_SHARE_MAX {
            "must start at 50% or less so that the releases can be compared"
        } else {
            return Ok(());
        };
        Err(Invalid::new("steps", self.format_steps(), rule))
    }

    fn format_steps(&self) -> String {
        let steps: Vec<String> = self.steps.iter().copied().map(format_percent).collect();
        steps.join(",")
    }
}

fn format_percent(share: u32) -> String {
    format!("{}%", percent(share))
}

/// Checks that a duration is between 1 second and `days_max` days.
fn check_duration(field: &str, seconds: u32, days_max: u32) -> Result<(), Invalid> {
    if (1..=days_max * DAY_SECONDS).contains(&seconds) {
        return Ok(());
    }
    let rule = format!("must be between 1 s and {} h", days_max * 24);
    Err(Invalid::new(field, format_args!("{seconds} s"), rule))
}
