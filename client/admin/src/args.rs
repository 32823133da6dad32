//! The flags of a plan, for programs that use clap. Needs the feature `args`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use trimtab_proto::v1 as wire;

use crate::percent::Percent;
use crate::rollout::Plan;

/// The plan flags of `trimtab rollout start`. None of them runs a command.
#[derive(Debug, Args)]
#[command(next_help_heading = "Plan")]
pub struct PlanArgs {
    /// The shares of the canary, rising. A last 100% may be left out [default:
    /// 1%,5%,25%,50%,90%]
    #[arg(long, value_name = "SHARE,...", value_delimiter = ',')]
    steps: Vec<Percent>,

    /// Minimum time of each step before the bake. Later steps take twice as long [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    step_time: Option<Duration>,

    /// Minimum time of the bake [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    bake: Option<Duration>,

    /// Pause when these steps have passed, until `trimtab rollout resume`
    #[arg(long, value_name = "SHARE,...", value_delimiter = ',')]
    pause_at: Vec<Percent>,

    /// What happens if a step does not pass in time. A rollout never goes back to a control that
    /// is worse than its canary [default: hold]
    #[arg(long, value_enum, value_name = "ACTION")]
    if_held: Option<IfHeld>,

    /// Never roll back or step back automatically: hold the rollout, and show the verdict
    #[arg(long)]
    report_only: bool,

    /// Tear down the old groups this long after the release is shipped, once they are idle and the
    /// service has no alarm [default: they stay]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, overrides_with = "teardown_after")]
    teardown_after: Option<Duration>,

    #[command(flatten)]
    signals: SignalArgs,
}

/// The flags that say how a release is judged. `trimtab bake` has them too.
#[derive(Debug, Args)]
#[command(next_help_heading = "Signals")]
pub struct SignalArgs {
    /// Change the threshold of a signal: its ratio to the control, such as latency=1.5x, or its
    /// margin, such as latency=+20ms or error-rate=+1%. `--dry-run` lists the signals
    #[arg(
        long = "threshold",
        value_name = "SIGNAL=VALUE,...",
        value_delimiter = ','
    )]
    thresholds: Vec<wire::SignalThreshold>,

    /// What happens if callers report too few calls. With `continue`, steps pass by time [default:
    /// hold]
    #[arg(long, value_enum, value_name = "ACTION")]
    if_no_data: Option<IfNoData>,

    /// Signals that do not count, such as latency, or single methods or traits of them, such as
    /// 'success-rate:GET /items' or 'responses:field price'
    #[arg(long, value_name = "SIGNAL[:METHOD],...", value_delimiter = ',')]
    ignore: Vec<wire::IgnoreRule>,

    /// A counter in the instances' metrics, and its bad change, such as
    /// 'must-not-fall=orders_total{result="paid"}' or must-not-rise=retries_total. Can be given
    /// several times
    #[arg(long = "counter", value_name = "RULE=SELECTOR")]
    counters: Vec<wire::CounterRule>,

    /// A PromQL query from the file of `serve --queries`. Can be given several times
    #[arg(long = "query", value_name = "NAME")]
    queries: Vec<String>,

    /// The service also gets calls that ignore the weights. They raise no alarm, and refuse no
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
    /// The plan, without the check of a deploy job.
    pub fn plan(&self) -> Plan {
        let basis_points = |share: &Percent| share.basis_points();
        Plan {
            steps_basis_points: self.steps.iter().map(basis_points).collect(),
            step_time: self.step_time,
            bake: self.bake,
            pause_at_basis_points: self.pause_at.iter().map(basis_points).collect(),
            if_held: match self.if_held {
                None => wire::IfHeld::Unspecified,
                Some(IfHeld::Hold) => wire::IfHeld::Hold,
                Some(IfHeld::Rollback) => wire::IfHeld::Rollback,
            },
            report_only: self.report_only,
            teardown_after: self.teardown_after,
            ..self.signals.plan()
        }
    }
}

impl SignalArgs {
    /// A plan with these signals, and otherwise with the defaults.
    pub fn plan(&self) -> Plan {
        Plan {
            thresholds: self.thresholds.clone(),
            if_no_data: match self.if_no_data {
                None => wire::IfNoData::Unspecified,
                Some(IfNoData::Hold) => wire::IfNoData::Hold,
                Some(IfNoData::Continue) => wire::IfNoData::Continue,
            },
            counters: self.counters.clone(),
            queries: self.queries.clone(),
            allow_bypass: self.allow_bypass,
            ignore: self.ignore.clone(),
            ..Plan::default()
        }
    }
}

/// An error from [`duration`] or [`positive_duration`].
#[derive(Debug, thiserror::Error)]
pub enum ParseDurationError {
    /// The input isn't a duration with a unit.
    #[error("{0}; write for example 500ms, 30s or 2m")]
    Invalid(#[source] humantime::DurationError),
    /// The duration is zero but must be positive.
    #[error("it must be more than 0")]
    Zero,
}

/// Reads a duration such as "500ms", "30s" or "2m".
///
/// # Errors
/// The text is not a duration with a unit.
pub fn duration(text: &str) -> Result<Duration, ParseDurationError> {
    humantime::parse_duration(text).map_err(ParseDurationError::Invalid)
}

/// Like [`duration`], but the duration must be more than 0.
///
/// # Errors
/// The text is not a duration with a unit, or it is 0.
pub fn positive_duration(text: &str) -> Result<Duration, ParseDurationError> {
    match duration(text)? {
        Duration::ZERO => Err(ParseDurationError::Zero),
        positive => Ok(positive),
    }
}
