//! What a signal gets to know about a rollout, and what it answers.

use trimtab_load::threshold::Threshold;
use trimtab_proto::v1::{Metric, MetricUnit, SignalVerdict};
use trimtab_registry::instance::Instance;
use trimtab_registry::rollout::{Canary, Rollout};
use trimtab_registry::timestamp::Timestamp;

use crate::clock::Clock;
use crate::finding::{Control, Finding};
use crate::interval::Origin;
use crate::metrics::release::ReleaseMetrics;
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
    /// The wall clock.
    pub(crate) now: Timestamp,
    /// The calls of this step.
    pub(crate) requests: Sides<u64>,
    pub(crate) origin: Origin,
    /// What the instances count themselves.
    pub(crate) metrics: Sides<ReleaseMetrics>,
    /// The failures of the canary that were left out as those of cold starts.
    pub(crate) cold_start_failures: u64,
    /// The calls to the canary since its last failure of a cold start.
    pub(crate) requests_since_cold_start_failure: u64,
    /// Whether the whole service can be compared with its time before the rollout.
    pub(crate) has_baseline: bool,
    /// Whether callers may not have connected to the canary yet.
    pub(crate) is_connecting: bool,
    /// The calls that the canary had open at the first step, or after the last step back.
    pub(crate) preexisting_streams: f64,
}

/// What a signal has found, with its reasons.
#[derive(Debug, Default)]
pub(crate) struct Assessment {
    pub(crate) classification: Classification,
    pub(crate) findings: Vec<Finding>,
    pub(crate) metrics: Vec<Metric>,
    /// An e-value: the evidence that the canary is worse in a count.
    pub(crate) evidence: f64,
    /// Whether the state has changed in a way that a new leader must not lose.
    pub(crate) needs_checkpoint: bool,
    /// The part of the canary's calls that got a wrong response without an error.
    pub(crate) bad_response_rate: f64,
    pub(crate) control_loss: Option<ControlFeatureLoss>,
}

/// The responses of the control have lost a trait, so they may be errors with the status 200.
#[derive(Clone, Debug)]
pub(crate) struct ControlFeatureLoss {
    /// The part of the control's calls that get such a response.
    pub(crate) fraction: f64,
    pub(crate) finding: Control,
}

/// The answer of a signal, in the detail that the table of moves needs. The variants are ordered by
/// urgency, the most urgent one last.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Classification {
    #[default]
    Pass,
    Skipped,
    /// The step waits for more calls, unless the plan continues without data.
    TooFewRequests,
    /// The whole service was beyond a threshold of its baseline a short time ago.
    ServiceUnstable,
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
    SustainedWorseMean,
    WorseCount,
}

impl Context<'_> {
    /// Whether this is the first minute after a step back. A call counts when it ends, so the
    /// timeouts of the higher share still arrive, and the releases cannot be compared yet.
    pub(crate) fn is_after_step_back(&self) -> bool {
        self.rollout.stepped_back_from.is_some() && self.elapsed < MINUTE
    }

    pub(crate) fn is_step_time_elapsed(&self) -> bool {
        self.clock.counted >= self.step.intervals
    }
}

impl Assessment {
    pub(crate) fn new(classification: Classification, finding: impl Into<Finding>) -> Self {
        Self {
            classification,
            findings: vec![finding.into()],
            ..Self::default()
        }
    }

    pub(crate) fn add(&mut self, finding: impl Into<Finding>) {
        self.findings.push(finding.into());
    }
}

impl Classification {
    pub(crate) fn verdict(self) -> SignalVerdict {
        match self {
            Classification::Pass => SignalVerdict::Pass,
            Classification::Skipped => SignalVerdict::Skipped,
            _ if self < Classification::ServiceWorse => SignalVerdict::Inconclusive,
            _ => SignalVerdict::Fail,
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
        exceeds_threshold: threshold.is_some() && values.canary > threshold,
    }
}

/// The same threshold with a margin of at least one percentage point.
pub(crate) fn with_one_point_margin(threshold: Threshold) -> Threshold {
    threshold.at_least(Threshold::new(1.0, 0.01))
}
