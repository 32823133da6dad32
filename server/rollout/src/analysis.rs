//! The canary analysis of one service: compares the calls to the canary with those to the control.

mod baseline;
mod failure_test;
pub(crate) mod latency;
pub(crate) mod window;
mod winsorizer;

use std::time::Duration;

use trimtab_proto::internal::v1::{FailureTestState, ServiceCheckpoint};
use trimtab_proto::v1::{CanaryAnalysis, JudgedCalls};

use crate::analysis::failure_test::FailureTest;
use crate::analysis::latency::{Comparison, Figure, LatencyWindow};
use crate::sample::Sample;
use crate::step::Step;

/// A step without proof needs so many calls to the canary, unless the service is quiet.
const STEP_CALLS_MIN: u64 = 20;

/// The analysis of one service. Its input is one sample of each side for each interval.
#[derive(Debug)]
pub struct Analysis {
    errors: FailureTest,
    client_errors: FailureTest,
    latency: LatencyWindow,
    /// The sums of the current step, without latencies.
    totals: CanaryAnalysis,
}

/// Why a step whose time is over has not passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The canary failed more calls than tolerated in the last minute.
    Failures,
    /// It returned more client errors than tolerated in the last minute.
    ClientErrors,
    /// It is slower than the limit.
    Slower,
    /// Its failures in this step are above the margin of the proof.
    AboveMargin,
    /// The calls are too few to decide.
    TooFewCalls,
}

impl Default for Analysis {
    fn default() -> Self {
        Self::restore(&ServiceCheckpoint::default())
    }
}

impl Analysis {
    /// The evidence at which a canary is bad. Its inverse bounds the probability of a false
    /// rollback.
    pub const EVIDENCE_THRESHOLD: f64 = 100.0;

    /// Continues from a checkpoint. The windows of the last minutes start empty.
    pub(crate) fn restore(checkpoint: &ServiceCheckpoint) -> Self {
        let state = |state: &Option<FailureTestState>| state.clone().unwrap_or_default();
        Self {
            errors: FailureTest::new(|sample| &sample.errors, &state(&checkpoint.errors)),
            client_errors: FailureTest::new(
                |sample| &sample.client_errors,
                &state(&checkpoint.client_errors),
            ),
            latency: LatencyWindow::default(),
            totals: checkpoint.analysis.unwrap_or_default(),
        }
    }

    pub(crate) fn checkpoint(&self, latency_limit: Option<f64>) -> ServiceCheckpoint {
        ServiceCheckpoint {
            errors: Some(self.errors.state()),
            client_errors: Some(self.client_errors.state()),
            analysis: Some(with_latency(self.totals, self.latency(latency_limit))),
        }
    }

    /// Starts the sums and windows of a step. The evidence is kept.
    pub fn begin_step(&mut self) {
        self.errors.begin_step();
        self.client_errors.begin_step();
        self.latency = LatencyWindow::default();
        self.totals = CanaryAnalysis::default();
    }

    /// Adds an interval before the first step.
    pub fn add_control(&mut self, control: &Sample) {
        self.errors.add_control(control);
        self.client_errors.add_control(control);
    }

    /// Adds an interval of the current step.
    pub fn add(&mut self, canary: &Sample, control: &Sample) {
        let totals = &mut self.totals;
        totals.tolerated_errors += self.errors.add(canary, control);
        totals.tolerated_client_errors += self.client_errors.add(canary, control);
        add_calls(totals.canary.get_or_insert_default(), canary);
        add_calls(totals.control.get_or_insert_default(), control);
        self.latency.push(canary, control);
    }

    /// The evidence that the canary fails more calls than tolerated: an e-value.
    pub fn failure_evidence(&self) -> f64 {
        self.errors.evidence()
    }

    /// The evidence that the canary returns more client errors than tolerated: an e-value.
    pub fn client_error_evidence(&self) -> f64 {
        self.client_errors.evidence()
    }

    /// All reasons why a step has not passed after so many intervals, the most important first.
    pub fn waits(&self, step: &Step, intervals: u32) -> Vec<Wait> {
        let latency = self.latency(step.latency_limit);
        let has_enough_calls = if step.needs_proof {
            self.errors.is_proven() && !matches!(latency, Comparison::Unknown)
        } else {
            self.totals.canary().calls >= STEP_CALLS_MIN || intervals >= step.quiet_intervals
        };
        let is_above_margin = step.needs_proof && !self.errors.is_within_margin();
        let reasons = [
            (Wait::Failures, !self.errors.is_calm()),
            (Wait::ClientErrors, !self.client_errors.is_calm()),
            (Wait::Slower, latency.over_limit().is_some()),
            (Wait::AboveMargin, is_above_margin),
            (Wait::TooFewCalls, !has_enough_calls),
        ];
        let reasons = reasons.into_iter().filter(|(_, applies)| *applies);
        reasons.map(|(wait, _)| wait).collect()
    }

    pub(crate) fn totals(&self) -> &CanaryAnalysis {
        &self.totals
    }

    pub(crate) fn latency(&self, limit: Option<f64>) -> Comparison {
        self.latency.compare(limit)
    }
}

fn add_calls(sum: &mut JudgedCalls, sample: &Sample) {
    sum.calls = sum.calls.saturating_add(sample.calls);
    sum.errors = sum.errors.saturating_add(sample.errors.count);
    sum.client_errors = sum.client_errors.saturating_add(sample.client_errors.count);
}

fn with_latency(totals: CanaryAnalysis, latency: Comparison) -> CanaryAnalysis {
    let (p50, p95, mean) = match latency {
        Comparison::Unknown => (None, None, None),
        Comparison::Measured { p50, p95 } => (Some(p50), Some(p95), None),
        Comparison::Estimated { mean } => (None, None, Some(mean)),
    };
    let field = |figure: Option<Figure>, of: fn(Figure) -> Option<Duration>| {
        prost_types::Duration::try_from(figure.and_then(of)?).ok()
    };
    let side = |calls: &JudgedCalls, of| JudgedCalls {
        latency_p50: field(p50, of),
        latency_p95: field(p95, of),
        latency_mean: field(mean, of),
        ..*calls
    };
    CanaryAnalysis {
        canary: Some(side(totals.canary(), |figure| Some(figure.canary))),
        control: Some(side(totals.control(), |figure| Some(figure.control))),
        latency_p50_limit: field(p50, |figure| figure.limit),
        latency_p95_limit: field(p95, |figure| figure.limit),
        latency_mean_limit: field(mean, |figure| figure.limit),
        ..totals
    }
}
