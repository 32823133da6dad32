//! The steps of a rollout and its options, with their defaults and bounds.

use crate::model::rejection::percent;
use crate::model::route::WHOLE;
use crate::model::validation_error::Invalid;

const STEPS_MAX: usize = 20;
const QUERIES_MAX: usize = 8;
const DAY_SECONDS: u32 = 24 * 60 * 60;

/// The longest time of a step, of the bake and of a check, in days.
const STEP_DAYS_MAX: u32 = 1;
/// The longest time from the end of a rollout to the teardown of its controls, in days.
const TEARDOWN_DELAY_DAYS_MAX: u32 = 30;

/// The highest share of the bake. Above it, instances of the canary have more load than those of
/// the control, so their latencies cannot be compared.
const BAKE_SHARE_MAX: u32 = WHOLE / 2;

/// How many intervals the shortest analysis window spans.
const BAKE_INTERVALS_MIN: u32 = 12;

/// How a rollout moves, and how it is judged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The share of the canaries in each step, in parts per 10,000: 1 to 20 rising numbers.
    pub steps: Vec<u32>,
    /// The minimum time of each step before the bake. Later steps take twice as long.
    pub step_seconds: u32,
    /// The minimum time of the bake: the last step of at most 50 %.
    pub bake_seconds: u32,
    /// The shares of the steps after which the rollout pauses.
    pub pause_at: Vec<u32>,
    /// Whether the rollout pauses after each step for the check of a deploy job.
    pub pause_for_checks: bool,
    /// The time limit of a deploy job's check.
    pub check_timeout_seconds: u32,
    /// Changes of the thresholds of signals, such as `latency=1.5x`.
    pub thresholds: Vec<String>,
    /// What happens if a step has not passed in time.
    pub if_held: IfHeld,
    /// What happens if too few calls are reported.
    pub if_no_data: IfNoData,
    /// Whether a bad canary is held instead of rolled back.
    pub report_only: bool,
    /// The signals that do not count, or single methods of them, such as `success-rate:GET /items`.
    pub ignore: Vec<String>,
    /// Selectors of the instances' counters, each after `must-not-rise=` or `must-not-fall=`.
    pub counters: Vec<String>,
    /// The names of the operator's PromQL queries whose results the analysis compares.
    pub queries: Vec<String>,
    /// Whether the service may get calls that ignore the weights.
    pub allow_bypass: bool,
    /// The time from the end of the last step to the teardown of the controls. `None`: they stay.
    pub teardown_after_seconds: Option<u32>,
    /// Whether the rollout starts at the canary's current share and never goes above it. That share
    /// becomes the last of the `steps`, may be 100%, and lasts for `bake_seconds`.
    pub is_bake: bool,
}

/// What happens if a step has not passed in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfHeld {
    /// The rollout is held.
    Hold,
    /// The rollout is rolled back.
    RollBack,
}

/// What happens if too few calls were reported when the time of a step is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfNoData {
    /// The step waits.
    Hold,
    /// The step passes.
    Continue,
}

impl Default for Plan {
    /// Each default step is at most 5 times the one before. A bad release is found in the first
    /// step that has enough calls for a verdict. The step before had too few, so this step cannot
    /// have many more than are needed. A bad release therefore fails about as many calls at any
    /// rate of calls. The step at 90 % finds releases that fail only under full load.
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
            counters: Vec::new(),
            queries: Vec::new(),
            allow_bypass: false,
            teardown_after_seconds: None,
            is_bake: false,
        }
    }
}

impl Plan {
    /// The share of a step, in parts per 10,000. 10,000 after the last step.
    pub fn share(&self, step: u32) -> u32 {
        self.steps.get(step as usize).copied().unwrap_or(WHOLE)
    }

    /// The index of the bake, which is the last step of at most 50 %. 0 if there is no such step.
    pub fn bake_step(&self) -> u32 {
        let bake = self
            .steps
            .iter()
            .rposition(|share| *share <= BAKE_SHARE_MAX);
        bake.unwrap_or_default() as u32
    }

    /// The plan for a bake that starts at `share`, with the lower steps left to step back through.
    pub(crate) fn starting_at(&self, share: u32) -> Self {
        let mut plan = self.clone();
        plan.steps.retain(|step| *step < share);
        plan.steps.push(share);

        // The step time also caps the analysis interval, which a short bake needs to shrink.
        if plan.bake_seconds < plan.step_seconds {
            plan.step_seconds = (plan.bake_seconds / BAKE_INTERVALS_MIN).max(1);
        }
        plan
    }

    /// Whether passing a bake with this plan also satisfies a request for `requested`: the analysis
    /// is the same, and lasts at least as long.
    pub fn covers(&self, requested: &Self) -> bool {
        self.bake_seconds >= requested.bake_seconds && self.has_same_signals(requested)
    }

    /// Whether both plans apply the same signals and thresholds.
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
            counters,
            queries,
            allow_bypass,
            teardown_after_seconds: _,
            is_bake: _,
        } = other;

        self.thresholds == *thresholds
            && self.ignore == *ignore
            && self.counters == *counters
            && self.queries == *queries
            && self.if_no_data == *if_no_data
            && self.allow_bypass == *allow_bypass
    }

    /// Checks the bounds.
    ///
    /// # Errors
    /// The first field that breaks a rule.
    pub fn check(&self) -> Result<(), Invalid> {
        self.check_steps()?;
        self.check_pauses()?;

        if self.queries.len() > QUERIES_MAX {
            let rule = format!("must be at most {QUERIES_MAX}");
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
                    "must name each of these steps at most once: {}",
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
            return Err(Invalid::new("steps", value, "must be 1 to 20 steps"));
        }

        // A bake after the switch has 100% as its last step.
        let share_max = if self.is_bake { WHOLE } else { WHOLE - 1 };
        let rule = if !steps.iter().all(|share| (1..=share_max).contains(share)) {
            "must be above 0% and below 100%: the canary gets all calls after the last step"
        } else if !steps.is_sorted_by(|earlier, later| earlier < later) {
            "must rise"
        } else if self.share(0) > BAKE_SHARE_MAX {
            "must have a step of at most 50%, in which the releases are compared"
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

/// Checks that a time is at least 1 second and at most `days_max` days.
fn check_duration(field: &str, seconds: u32, days_max: u32) -> Result<(), Invalid> {
    if (1..=days_max * DAY_SECONDS).contains(&seconds) {
        return Ok(());
    }
    let rule = format!("must be 1 s to {} h", days_max * 24);
    Err(Invalid::new(field, format_args!("{seconds} s"), rule))
}
