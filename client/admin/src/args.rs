//! Rollout plan flags for clap-based tools. Requires the `args` feature.

use std::time::Duration;

use clap::{Args, ValueEnum};
use trimtab_proto::duration::to_wire;
use trimtab_proto::v1 as wire;

use crate::percent::Percent;

/// The plan flags of `trimtab rollout start`, excluding those that execute a command.
#[derive(Debug, Args)]
#[command(next_help_heading = "Plan")]
pub struct PlanArgs {
    /// Canary's share of traffic at each step, in ascending order. The final 100% is optional
    /// [default: 1%,5%,25%,50%,90%]
    #[arg(long, value_name = "SHARE,...", value_delimiter = ',')]
    steps: Vec<Percent>,

    /// Minimum duration of each step before the bake. Steps after the bake take twice as long
    /// [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    step_time: Option<Duration>,

    /// Minimum duration of the bake, the rollout's longest step [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    bake: Option<Duration>,

    /// Pause after these steps pass and wait for `trimtab rollout resume`
    #[arg(long, value_name = "SHARE,...", value_delimiter = ',')]
    pause_at: Vec<Percent>,

    /// What to do if a step doesn't pass in time. Never rolls back to a control that is worse than
    /// the canary [default: hold]
    #[arg(long, value_enum, value_name = "ACTION")]
    if_held: Option<IfHeld>,

    /// Hold the rollout and report the verdict instead of rolling back or stepping back
    /// automatically
    #[arg(long)]
    report_only: bool,

    /// Tear down the old groups this long after the rollout completes, once they are idle and the
    /// service has no alarms [default: never]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, overrides_with = "teardown_after")]
    teardown_after: Option<Duration>,

    #[command(flatten)]
    signals: SignalArgs,
}

/// Canary analysis flags, shared with `trimtab bake`.
#[derive(Debug, Args)]
#[command(next_help_heading = "Signals")]
pub struct SignalArgs {
    /// Override a signal's threshold with a ratio to the control (latency=1.5x) or a margin
    /// (latency=+20ms, error-rate=+1%). The signals are listed in
    /// docs/concepts/canary-analysis.md
    #[arg(
        long = "threshold",
        value_name = "SIGNAL=VALUE,...",
        value_delimiter = ','
    )]
    thresholds: Vec<wire::SignalThreshold>,

    /// What to do if callers report too little traffic to analyze. With `continue`, proceed
    /// once the minimum duration has elapsed [default: hold]
    #[arg(long, value_enum, value_name = "ACTION")]
    if_no_data: Option<IfNoData>,

    /// Ignore a signal (latency), or one of its methods or response features ('success-rate:GET
    /// /items', 'responses:field price')
    #[arg(long, value_name = "SIGNAL[:METHOD],...", value_delimiter = ',')]
    ignore: Vec<wire::IgnoreRule>,

    /// Evaluate a PromQL query defined in the `serve --queries` file. Can be repeated
    #[arg(long = "query", value_name = "NAME")]
    queries: Vec<String>,

    /// Allow traffic that bypasses the weights, so that it doesn't raise an alarm or block a
    /// teardown
    #[arg(long)]
    allow_bypass: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum IfHeld {
    Hold,
    Rollback,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum IfNoData {
    Hold,
    Continue,
}

impl PlanArgs {
    /// Builds a plan from the flags, leaving the deploy job's check options unset.
    pub fn plan(&self) -> wire::RolloutPlan {
        let basis_points = |share: &Percent| share.basis_points();
        let if_held = match self.if_held {
            None => wire::IfHeld::Unspecified,
            Some(IfHeld::Hold) => wire::IfHeld::Hold,
            Some(IfHeld::Rollback) => wire::IfHeld::Rollback,
        };
        wire::RolloutPlan {
            steps_basis_points: self.steps.iter().map(basis_points).collect(),
            step_time: self.step_time.map(to_wire),
            bake: self.bake.map(to_wire),
            pause_at_basis_points: self.pause_at.iter().map(basis_points).collect(),
            if_held: if_held.into(),
            report_only: self.report_only,
            teardown_after: self.teardown_after.map(to_wire),
            ..self.signals.plan()
        }
    }
}

impl SignalArgs {
    /// Builds a plan with these signal settings and defaults for everything else.
    pub fn plan(&self) -> wire::RolloutPlan {
        let if_no_data = match self.if_no_data {
            None => wire::IfNoData::Unspecified,
            Some(IfNoData::Hold) => wire::IfNoData::Hold,
            Some(IfNoData::Continue) => wire::IfNoData::Continue,
        };
        wire::RolloutPlan {
            thresholds: self.thresholds.clone(),
            if_no_data: if_no_data.into(),
            queries: self.queries.clone(),
            allow_bypass: self.allow_bypass,
            ignore: self.ignore.clone(),
            ..wire::RolloutPlan::default()
        }
    }
}

/// An error from [`duration`] or [`positive_duration`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ParseDurationError {
    /// The input isn't a duration with a unit.
    #[error("{0}; expected a duration such as 500ms, 30s or 2m")]
    Invalid(humantime::DurationError),
    /// The duration is zero but must be positive.
    #[error("must be greater than 0")]
    Zero,
}

/// Parses a duration such as `500ms`, `30s` or `2m`.
///
/// # Errors
/// Fails if `text` isn't a duration with a unit.
pub fn duration(text: &str) -> Result<Duration, ParseDurationError> {
    humantime::parse_duration(text).map_err(ParseDurationError::Invalid)
}

/// Like [`duration`], but rejects zero.
///
/// # Errors
/// Fails if `text` isn't a positive duration with a unit.
pub fn positive_duration(text: &str) -> Result<Duration, ParseDurationError> {
    match duration(text)? {
        Duration::ZERO => Err(ParseDurationError::Zero),
        positive => Ok(positive),
    }
}
