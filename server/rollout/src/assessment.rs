//! What a signal gets to know about a rollout, and what it answers.

use trimtab_load::threshold::Threshold;
use trimtab_proto::v1::{Metric, MetricUnit, SignalAnswer};
use trimtab_registry::instance::Instance;
use trimtab_registry::rollout::{Canary, Rollout};

use crate::clock::Clock;
use crate::interval::Origin;
use crate::metrics::release::Release;
use crate::sides::Sides;
use crate::step::{MINUTE, Step};

/// The state of one service at the end of an interval.
pub(crate) struct Context<'a> {
    pub(crate) rollout: &'a Rollout,
    pub(crate) canary: &'a Canary,
    pub(crate) step: Step,
    /// The registered instances of each release.
    pub(crate) instances: Sides<Vec<&'a Instance>>,
    /// The registered instances that are ready.
    pub(crate) ready: Sides<Vec<&'a Instance>>,
    pub(crate) clock: Clock,
    /// All intervals of this step, also the silent ones.
    pub(crate) elapsed: u32,
    /// The wall clock, in milliseconds since the Unix epoch.
    pub(crate) now_ms: u64,
    /// The calls of this step.
    pub(crate) calls: Sides<u64>,
    pub(crate) origin: Origin,
    /// What the instances count themselves.
    pub(crate) metrics: Sides<Release>,
    /// The failures of the canary that were left out as those of cold starts.
    pub(crate) cold_failures: u64,
    /// The calls to the canary since its last failure of a cold start.
    pub(crate) calls_after_cold_failure: u64,
    /// Whether the whole service can be compared with its time before the rollout.
    pub(crate) has_baseline: bool,
    /// Whether callers may not have connected to the canary yet.
    pub(crate) is_connecting: bool,
    /// The calls that the canary had open at the first step, or after the last step back.
    pub(crate) old_streams: f64,
}

/// What a signal has found, with its reasons.
#[derive(Debug, Default)]
pub(crate) struct Assessment {
    pub(crate) classification: Classification,
    pub(crate) message: String,
    pub(crate) metrics: Vec<Metric>,
    /// An e-value: the evidence that the canary is worse in a count.
    pub(crate) evidence: f64,
    /// Whether the state has changed in a way that a new leader must not lose.
    pub(crate) must_store: bool,
    /// The part of the canary's calls that got a wrong response without an error.
    pub(crate) wrong_responses: f64,
    pub(crate) control_loss: Option<ControlLoss>,
}

/// The responses of the control have lost a trait, so they may be errors with the status 200.
#[derive(Clone, Debug)]
pub(crate) struct ControlLoss {
    /// The part of the control's calls that get such a response.
    pub(crate) part: f64,
    pub(crate) message: String,
}

/// The answer of a signal, in the detail that the table of moves needs. The variants are ordered by
/// urgency, the most urgent one last.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Classification {
    #[default]
    Passes,
    NotJudged,
    /// The step waits for more calls, unless the plan continues without data.
    TooFewCalls,
    /// The whole service was beyond a threshold of its baseline a short time ago.
    ServiceUnsettled,
    Inconclusive,
    /// More calls at this share would not settle the question.
    Suspected,
    ServiceWorse,
    /// The canary is worse above the bake, where each of its instances has more load than one of
    /// the control. That load may be the only cause.
    WorseUnderLoad,
    /// The canary is worse in a mean, but it may still be warming up.
    WorseMean,
    /// The canary is worse in a mean although it is warm, and that does not improve.
    LastingWorseMean,
    WorseCount,
}

impl Context<'_> {
    /// Such as "catalog v42".
    pub(crate) fn name(&self) -> String {
        format!("{} {}", self.canary.service, self.canary.group)
    }

    /// Whether this is the first minute after a step back. A call counts when it ends, so the
    /// timeouts of the higher share still arrive, and the releases cannot be compared yet.
    pub(crate) fn is_after_step_back(&self) -> bool {
        self.rollout.stepped_back_from.is_some() && self.elapsed < MINUTE
    }

    pub(crate) fn is_time_over(&self) -> bool {
        self.clock.counted >= self.step.intervals
    }
}

impl Assessment {
    pub(crate) fn new(classification: Classification, message: impl Into<String>) -> Self {
        Self {
            classification,
            message: message.into(),
            ..Self::default()
        }
    }

    /// Appends a sentence to the message. The sentence must begin in lower case. It is capitalized
    /// unless it is the first one.
    pub(crate) fn remark(&mut self, sentence: &str) {
        match sentence.split_at_checked(1) {
            Some((first, rest)) if !self.message.is_empty() => {
                self.message.extend([". ", &first.to_uppercase(), rest]);
            }
            _ => self.message += sentence,
        }
    }
}

impl Classification {
    pub(crate) fn answer(self) -> SignalAnswer {
        match self {
            Classification::Passes => SignalAnswer::Passes,
            Classification::NotJudged => SignalAnswer::NotJudged,
            _ if self < Classification::ServiceWorse => SignalAnswer::Inconclusive,
            _ => SignalAnswer::Worse,
        }
    }
}

/// Creates a metric that must not rise above its threshold.
pub(crate) fn metric(
    name: &str,
    unit: MetricUnit,
    values: Sides<Option<f64>>,
    threshold: Option<f64>,
) -> Metric {
    Metric {
        name: name.to_owned(),
        unit: unit.into(),
        canary: values.canary,
        control: values.control,
        threshold,
        is_beyond: threshold.is_some() && values.canary > threshold,
    }
}

/// Formats a value for a message.
pub(crate) fn format_value(unit: MetricUnit, value: f64) -> String {
    match unit {
        MetricUnit::Milliseconds if value < 1.0 => format!("{value:.2} ms"),
        MetricUnit::Milliseconds => format!("{value:.1} ms"),
        MetricUnit::Ratio => percent(value),
        MetricUnit::Bytes if value >= 1e6 => format!("{:.0} MB", value / 1e6),
        MetricUnit::Bytes => format!("{value:.0} bytes"),
        MetricUnit::Count => format!("{value:.0}"),
        MetricUnit::Unspecified if value > 0.0 && value < 0.01 => format!("{value:.6}"),
        MetricUnit::Unspecified => format!("{value:.3}"),
    }
}

pub(crate) fn percent(part: f64) -> String {
    format!("{:.2}%", 100.0 * part)
}

/// The same threshold with a margin of at least one percentage point.
pub(crate) fn with_one_point(threshold: Threshold) -> Threshold {
    threshold.at_least(Threshold::new(1.0, 0.01))
}
