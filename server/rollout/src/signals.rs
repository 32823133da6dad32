//! The table of signals. A new signal is a row here, and a source of its data in `signals/`.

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

/// All signals, in the order of the verdict. If two signals have the same answer, the first one
/// gives the message.
#[rustfmt::skip]
pub(crate) const SIGNALS: &[Signal] = &[
    Signal {
        name: ERROR_RATE,
        compares: "failed calls, in all and for each method",
        threshold: Some((Threshold::new(1.5, 0.001), MetricUnit::Ratio)),
        exception: "at least +1% for one method",
        source: Source::Counts(Fault::Failure, Weights { all: 0.5, methods: 0.1 }),
    },
    Signal {
        name: SUCCESS_RATE,
        compares: "calls without a success, in all and for each method",
        threshold: Some((Threshold::new(1.5, 0.001), MetricUnit::Ratio)),
        exception: "at least +1% for one method",
        source: Source::Counts(Fault::Unsuccessful, Weights { all: 0.1, methods: 0.05 }),
    },
    Signal {
        name: RESPONSES,
        compares: "responses that lack a usual header, cookie, media type or field of their method",
        threshold: Some((Threshold::new(1.5, 0.05), MetricUnit::Ratio)),
        exception: "",
        source: Source::Responses(0.05),
    },
    Signal {
        name: RESTARTS,
        compares: "instances that end without a drain",
        threshold: None,
        exception: "clearly more often than the control",
        source: Source::Restarts(0.2),
    },
    Signal {
        name: LATENCY,
        compares: "time of successful calls: mean, p95, p99, and the mean of each method",
        threshold: Some((Threshold::new(1.2, 1.0), MetricUnit::Milliseconds)),
        exception: "a quarter more for a percentile or one method; outside the bake, at least 2x \
                    from 25% and otherwise 10x",
        source: Source::Latency,
    },
    Signal {
        name: IN_FLIGHT,
        compares: "calls that have not ended, for the same number of calls",
        threshold: Some((Threshold::new(3.0, 20.0), MetricUnit::Count)),
        exception: "",
        source: Source::Means(transfers::in_flight, Schedule::Always),
    },
    Signal {
        name: RESPONSE_SIZE,
        compares: "by how much the mean size of each method's responses has fallen",
        threshold: Some((Threshold::new(10.0, 0.0), MetricUnit::Bytes)),
        exception: "",
        source: Source::Means(transfers::size, Schedule::Always),
    },
    Signal {
        name: "cpu",
        compares: "CPU time for each call, by --metrics",
        threshold: Some((Threshold::new(1.75, 0.0), MetricUnit::Milliseconds)),
        exception: "at the end of the bake",
        source: Source::Means(resources::cpu, Schedule::AtEndOfBake),
    },
    Signal {
        name: "outbound-requests",
        compares: "calls to other services for each call, and their failures",
        threshold: Some((Threshold::new(1.5, 1.0), MetricUnit::Count)),
        exception: "+1% for their failures; at the end of the bake",
        source: Source::Means(resources::outgoing_requests, Schedule::AtEndOfBake),
    },
    Signal {
        name: "resource-growth",
        compares: "open files, threads and memory while they rise, by --metrics",
        threshold: Some((Threshold::new(1.5, 0.0), MetricUnit::Count)),
        exception: "a third more for memory; at the end of the bake",
        source: Source::Means(resources::growth, Schedule::AtEndOfBake),
    },
    Signal {
        name: COUNTERS,
        compares: "each --counter, for each call",
        threshold: Some((Threshold::new(1.5, 0.0), MetricUnit::Count)),
        exception: "at the end of the bake",
        source: Source::Means(resources::counters, Schedule::AtEndOfBake),
    },
    Signal {
        name: QUERIES,
        compares: "the value of each --query",
        threshold: Some((Threshold::new(1.5, 0.0), MetricUnit::Count)),
        exception: "at the end of the bake",
        source: Source::Queries,
    },
    Signal {
        name: TRAFFIC,
        compares: "the calls that the canary serves with its share",
        threshold: None,
        exception: "80% of its share",
        source: Source::Requests,
    },
    Signal {
        name: SERVICE,
        compares: "failures and latency of the whole service with its baseline",
        threshold: None,
        exception: "failures 2x and +1%, latency 3x and +10ms, or those above if they are higher",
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
const COUNTERS: &str = "counters";
const QUERIES: &str = "queries";

/// The evidence at which a canary is worse in a count. Its inverse bounds the probability of a
/// false rollback.
pub(crate) const EVIDENCE_THRESHOLD: f64 = 100.0;

/// A row of [`SIGNALS`].
#[derive(Debug)]
pub(crate) struct Signal {
    pub(crate) name: &'static str,
    compares: &'static str,
    /// The default threshold, and the unit of its margin. `None` if a plan cannot set a threshold.
    threshold: Option<(Threshold, MetricUnit)>,
    /// What the operator must know about the threshold besides its numbers.
    exception: &'static str,
    pub(crate) source: Source,
}

/// Where the data of a signal comes from, and so how it is compared.
///
/// All counts share one rate of false rollbacks, so their weights must add up to 1.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Source {
    Counts(Fault, Weights),
    /// The number is the weight of the signal's evidence.
    Responses(f64),
    /// The number is the weight of the signal's evidence.
    Restarts(f64),
    Latency,
    Means(ObserveFn, Schedule),
    Queries,
    Requests,
    /// The analysis compares the service with its baseline anyway, for the table of moves.
    Baseline,
}

/// The comparison of one signal for one service.
pub(crate) trait Comparison: fmt::Debug + Send {
    /// Begins a step. After a step back, that is an earlier step than the last one.
    fn start_step(&mut self) {}

    /// Adds an interval, which may have no calls, and answers for the step so far.
    fn add(&mut self, context: &Context<'_>, interval: &Interval) -> Assessment;

    /// The state to store in a checkpoint. A new leader passes it to [`Signal::start`].
    fn state(&self) -> Vec<u8> {
        Vec::new()
    }
}

impl Signal {
    /// Creates the comparison of this signal, or `None` if the analysis answers the signal itself.
    /// `state` is empty at the start of a rollout.
    pub(crate) fn start(
        &'static self,
        settings: Settings,
        state: &[u8],
    ) -> Option<Box<dyn Comparison>> {
        let comparison: Box<dyn Comparison> = match self.source {
            Source::Counts(fault, weights) => Box::new(counts::Counts::new(
                self.name, fault, weights, settings, state,
            )),
            Source::Responses(weight) => {
                Box::new(responses::Responses::new(weight, settings, state))
            }
            Source::Queries => Box::new(queries::Queries::new(self.name, settings)),
            Source::Restarts(weight) => Box::new(restarts::Restarts::new(weight)),
            Source::Latency => Box::new(latency::Latency::new(self.name, settings)),
            Source::Means(observe, schedule) => {
                Box::new(Means::new(self.name, (observe, schedule), settings))
            }
            Source::Requests => Box::new(requests::Requests::new(state)),
            Source::Baseline => return None,
        };
        Some(comparison)
    }

    /// Whether this signal can judge without a control.
    pub(crate) fn works_without_control(&self, plan: &Plan) -> bool {
        match self.source {
            Source::Restarts(_) | Source::Baseline => true,
            // A bake ends with a verdict, and must not pass without calls. A shipped release is
            // only watched, so it needs none.
            Source::Requests => plan.is_bake,
            _ => false,
        }
    }

    /// Whether this signal judges the calls that the instances have counted, instead of the calls
    /// that callers have reported.
    pub(crate) fn uses_served_requests(&self, origin: Origin) -> bool {
        match self.source {
            Source::Counts(..) | Source::Requests | Source::Baseline => origin == Origin::Instances,
            Source::Latency => origin != Origin::Callers,
            Source::Responses(_) | Source::Restarts(_) | Source::Means(..) | Source::Queries => {
                false
            }
        }
    }

    /// Whether only instances with `--metrics` have the data of this signal.
    pub(crate) fn needs_metrics(&self) -> bool {
        matches!(self.source, Source::Means(_, Schedule::AtEndOfBake))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_of_the_counts_add_up_to_one() {
        let weights = SIGNALS.iter().map(|signal| match signal.source {
            Source::Counts(_, weights) => weights.all + weights.methods,
            Source::Responses(weight) | Source::Restarts(weight) => weight,
            _ => 0.0,
        });
        assert!((weights.sum::<f64>() - 1.0).abs() < 1e-9);
    }
}
