//! The signals that canary analysis evaluates.
//!
//! Most signals are one of two kinds:
//!
//! - *Count signals*, such as errors and restarts, accumulate statistical evidence across steps.
//!   They fail as soon as the evidence reaches [`EVIDENCE_THRESHOLD`].
//! - *Mean signals*, such as latency and CPU time, compare averages over a sliding window using the
//!   sign test. They give the canary time to warm up.
//!
//! To add a signal, add an entry to [`SIGNALS`] and implement its data source in `signals/`.

pub(crate) mod callers;
mod count;
pub(crate) mod counts;
mod latency;
mod means;
pub(crate) mod options;
mod queries;
mod requests;
mod resources;
mod responses;
mod restarts;
mod series;
mod transfers;

use std::fmt;

use trimtab_load::rate::Fault;
use trimtab_load::threshold::Threshold;
use trimtab_proto::v1::MetricUnit;
use trimtab_registry::rollout::Plan;

use self::counts::Weights;
use self::means::{Means, ObserveFn, Schedule};
use crate::assessment::{Assessment, Context};
use crate::interval::{Interval, Origin};
use crate::settings::Settings;

/// All signals, in display order. If two signals have equally severe results, the rollout reports
/// the earlier signal's message.
#[rustfmt::skip]
pub(crate) const SIGNALS: &[Signal] = &[
    Signal {
        name: ERROR_RATE,
        threshold: Some((Threshold::new(1.5, 0.001), MetricUnit::Ratio)),
        source: Source::Counts(Fault::Failure, Weights { all: 0.5, methods: 0.1 }),
    },
    Signal {
        name: SUCCESS_RATE,
        threshold: Some((Threshold::new(1.5, 0.001), MetricUnit::Ratio)),
        source: Source::Counts(Fault::Unsuccessful, Weights { all: 0.1, methods: 0.05 }),
    },
    Signal {
        name: RESPONSES,
        threshold: Some((Threshold::new(1.5, 0.05), MetricUnit::Ratio)),
        source: Source::Responses { weight: 0.05 },
    },
    Signal {
        name: RESTARTS,
        threshold: None,
        source: Source::Restarts { weight: 0.2 },
    },
    Signal {
        name: LATENCY,
        threshold: Some((Threshold::new(1.2, 1.0), MetricUnit::Milliseconds)),
        source: Source::Latency,
    },
    Signal {
        name: IN_FLIGHT,
        threshold: Some((Threshold::new(3.0, 20.0), MetricUnit::Count)),
        source: Source::Means(transfers::in_flight, Schedule::Always),
    },
    Signal {
        name: RESPONSE_SIZE,
        threshold: Some((Threshold::new(10.0, 0.0), MetricUnit::Bytes)),
        source: Source::Means(transfers::size, Schedule::Always),
    },
    Signal {
        name: "cpu",
        threshold: Some((Threshold::new(1.75, 0.0), MetricUnit::Milliseconds)),
        source: Source::Means(resources::cpu, Schedule::AtEndOfBake),
    },
    Signal {
        name: "outbound-requests",
        threshold: Some((Threshold::new(1.5, 1.0), MetricUnit::Count)),
        source: Source::Means(resources::outgoing_requests, Schedule::AtEndOfBake),
    },
    Signal {
        name: "resource-growth",
        threshold: Some((Threshold::new(1.5, 0.0), MetricUnit::Count)),
        source: Source::Means(resources::growth, Schedule::AtEndOfBake),
    },
    Signal {
        name: QUERIES,
        threshold: Some((Threshold::new(1.5, 0.0), MetricUnit::Count)),
        source: Source::Queries,
    },
    Signal {
        name: TRAFFIC,
        threshold: None,
        source: Source::Requests,
    },
    Signal {
        name: SERVICE,
        threshold: None,
        source: Source::Baseline,
    },
];

pub(crate) const ERROR_RATE: &str = "error-rate";
pub(crate) const SUCCESS_RATE: &str = "success-rate";
pub(crate) const RESPONSES: &str = "responses";
pub(crate) const RESTARTS: &str = "restarts";
pub(crate) const LATENCY: &str = "latency";
pub(crate) const IN_FLIGHT: &str = "in-flight";
pub(crate) const TRAFFIC: &str = "traffic";
pub(crate) const SERVICE: &str = "service";
const RESPONSE_SIZE: &str = "response-size";
const QUERIES: &str = "queries";

/// A count signal fails when its evidence (an e-value) reaches this level. The probability of
/// rolling back a healthy canary is then at most 1 divided by this value.
pub(crate) const EVIDENCE_THRESHOLD: f64 = 100.0;

/// An entry in [`SIGNALS`].
#[derive(Debug)]
pub(crate) struct Signal {
    pub(crate) name: &'static str,
    /// The default threshold and its margin's unit, or `None` if the threshold isn't configurable.
    threshold: Option<(Threshold, MetricUnit)>,
    pub(crate) source: Source,
}

/// A signal's data source, which determines how the signal is evaluated.
///
/// The allowed probability of a false rollback is divided among the count signals. Each weight is a
/// signal's fraction of that budget, so the weights must add up to 1.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Source {
    Counts(Fault, Weights),
    Responses {
        weight: f64,
    },
    Restarts {
        weight: f64,
    },
    Latency,
    Means(ObserveFn, Schedule),
    Queries,
    Requests,
    /// Compares the whole service with its baseline. `Health` performs this comparison, because the
    /// decision table needs the results too.
    Baseline,
}

/// Evaluates one signal for one service.
pub(crate) trait Comparison: fmt::Debug + Send {
    /// Called when a step starts, including after a step back.
    fn start_step(&mut self) {}

    /// Records an interval, which may have no traffic, and assesses the step so far.
    fn record(&mut self, context: &Context<'_>, interval: &Interval) -> Assessment;

    /// Returns the state to checkpoint. A new leader passes it to [`Signal::start`].
    fn state(&self) -> Vec<u8> {
        Vec::new()
    }
}

impl Signal {
    /// Creates this signal's comparison from checkpointed `state`, which is empty for a new
    /// rollout.
    ///
    /// Returns `None` for the `service` signal, which `Health` evaluates.
    pub(crate) fn start(
        &'static self,
        settings: Settings,
        state: &[u8],
    ) -> Option<Box<dyn Comparison>> {
        let comparison: Box<dyn Comparison> = match self.source {
            Source::Counts(fault, weights) => Box::new(counts::Counts::new(
                self.name, fault, weights, settings, state,
            )),
            Source::Responses { weight } => {
                Box::new(responses::Responses::new(weight, settings, state))
            }
            Source::Queries => Box::new(queries::Queries::new(self.name, settings)),
            Source::Restarts { weight } => Box::new(restarts::Restarts::new(weight)),
            Source::Latency => Box::new(latency::Latency::new(self.name, settings)),
            Source::Means(observe, schedule) => {
                Box::new(Means::new(self.name, observe, schedule, settings))
            }
            Source::Requests => Box::new(requests::Requests::new(state)),
            Source::Baseline => return None,
        };
        Some(comparison)
    }

    /// Returns whether this signal still applies when the canary has all traffic.
    pub(crate) fn works_without_control(&self, plan: &Plan) -> bool {
        match self.source {
            Source::Restarts { .. } | Source::Baseline => true,
            // At 100%, only bakes check for traffic, because a bake must not pass without any. A
            // shipped rollout has already passed and is only being monitored.
            Source::Requests => plan.is_bake,
            Source::Counts(..)
            | Source::Responses { .. }
            | Source::Latency
            | Source::Means(..)
            | Source::Queries => false,
        }
    }

    /// Returns whether this signal's figures come from callers' load reports.
    pub(crate) fn uses_load_reports(&self, origin: Origin) -> bool {
        match self.source {
            Source::Counts(..) | Source::Latency | Source::Requests | Source::Baseline => {
                !self.uses_served_requests(origin)
            }
            Source::Responses { .. } => true,
            Source::Means(..) => matches!(self.name, IN_FLIGHT | RESPONSE_SIZE),
            Source::Restarts { .. } | Source::Queries => false,
        }
    }

    /// Returns whether this signal is using instance metrics in place of load reports.
    pub(crate) fn uses_served_requests(&self, origin: Origin) -> bool {
        match self.source {
            Source::Counts(..) | Source::Requests | Source::Baseline => origin == Origin::Instances,
            Source::Latency => origin != Origin::Callers,
            Source::Responses { .. }
            | Source::Restarts { .. }
            | Source::Means(..)
            | Source::Queries => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_signal_weights_add_up_to_one() {
        let weights = SIGNALS.iter().map(|signal| match signal.source {
            Source::Counts(_, weights) => weights.all + weights.methods,
            Source::Responses { weight } | Source::Restarts { weight } => weight,
            _ => 0.0,
        });
        assert!((weights.sum::<f64>() - 1.0).abs() < 1e-9);
    }
}
