//! The list of all checks. A new check is a file in `checks/`, and a line here.

mod by_metrics;
mod calls;
mod cost;
mod counters;
mod failures;
mod growth;
mod latency;
mod responses;
mod restarts;
mod service;
mod statuses;

use trimtab_registry::rollout::Plan;

use crate::check::{Check, Start};
use crate::sample::Source;

/// A rollout is judged after it has shipped only while this check can judge.
pub(crate) const SERVICE: &str = "service";

/// In the order of the verdict.
pub(crate) const CHECKS: &[Kind] = &[
    Kind::new("calls", calls::start).reads_metrics(Source::Instances),
    Kind::new("failures", failures::start)
        .rolls_back(0.5)
        .reads_metrics(Source::Instances),
    Kind::new("statuses", statuses::start)
        .rolls_back(0.25)
        .reads_metrics(Source::Both),
    Kind::new("latency", latency::start).reads_metrics(Source::Both),
    Kind::new("responses", responses::start),
    Kind::new("restarts", restarts::start)
        .rolls_back(0.25)
        .continues_after_shipping(),
    Kind::new(SERVICE, service::start)
        .continues_after_shipping()
        .reads_metrics(Source::Instances),
    Kind::new("cost", cost::start),
    Kind::new("growth", growth::start),
    Kind {
        applies: |plan| !plan.counters.is_empty(),
        ..Kind::new("counters", counters::start)
    },
];

/// An entry of [`CHECKS`].
#[derive(Debug)]
pub(crate) struct Kind {
    pub(crate) name: &'static str,
    pub(crate) start: fn(&Start<'_>) -> Box<dyn Check>,
    /// The weight of its evidence. A weighted mean of e-values is an e-value, so all checks share
    /// one rate of false rollbacks. The weights must add up to 1.
    pub(crate) weight: f64,
    /// Whether it can judge without a control.
    pub(crate) runs_after_shipping: bool,
    /// From this source on, its calls are those that the instances count. The verdict then says so.
    pub(crate) reads_metrics: Option<Source>,
    /// Whether a verdict has it.
    pub(crate) applies: fn(&Plan) -> bool,
}

impl Kind {
    const fn new(name: &'static str, start: fn(&Start<'_>) -> Box<dyn Check>) -> Self {
        Self {
            name,
            start,
            weight: 0.0,
            runs_after_shipping: false,
            reads_metrics: None,
            applies: |_| true,
        }
    }

    const fn reads_metrics(self, from: Source) -> Self {
        Self {
            reads_metrics: Some(from),
            ..self
        }
    }

    const fn rolls_back(self, weight: f64) -> Self {
        Self { weight, ..self }
    }

    const fn continues_after_shipping(self) -> Self {
        Self {
            runs_after_shipping: true,
            ..self
        }
    }
}

/// The names of all checks, in the order of the verdict.
pub fn check_names() -> Vec<&'static str> {
    CHECKS.iter().map(|kind| kind.name).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn weights_add_up_to_one() {
        assert_eq!(
            super::CHECKS.iter().map(|kind| kind.weight).sum::<f64>(),
            1.0
        );
    }
}
