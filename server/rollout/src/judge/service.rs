//! Judges one service of a rollout, and explains the result to operators.

use std::collections::VecDeque;
use std::time::Duration;

use trimtab_proto::v1::JudgedCalls;
use trimtab_registry::rollout::{Canary, Cause, Finding};
use trimtab_registry::route::WHOLE;

use crate::analysis::latency::{Comparison, Figure};
use crate::analysis::{Analysis, Wait};
use crate::judge::sources::Sources;
use crate::sample::Sample;
use crate::step::{MINUTE, Step};

/// A share that is missed by fewer standard deviations may be chance.
const SHARE_SIGMAS: f64 = 4.0;

#[derive(Debug)]
pub(super) struct ServiceJudge {
    pub(super) canary: Canary,
    pub(super) analysis: Analysis,
    errors: Sources,
    client_errors: Sources,
    /// The calls that reached the canary and the control in the last minute of this step.
    last_minute: VecDeque<[u64; 2]>,
    /// The calls in this step that found the canary unreachable, as far as this leader saw them.
    unreachable: u64,
}

impl ServiceJudge {
    pub(super) fn new(canary: Canary, analysis: Analysis) -> Self {
        Self {
            canary,
            analysis,
            errors: Sources::default(),
            client_errors: Sources::default(),
            last_minute: VecDeque::new(),
            unreachable: 0,
        }
    }

    pub(super) fn begin_step(&mut self) {
        self.analysis.begin_step();
        self.last_minute.clear();
        self.unreachable = 0;
    }

    pub(super) fn add(&mut self, [mut canary, control]: [Sample; 2]) {
        self.errors.add(&mut canary.errors, canary.instances);
        (self.client_errors).add(&mut canary.client_errors, canary.instances);
        self.analysis.add(&canary, &control);
        self.unreachable = self.unreachable.saturating_add(canary.unreachable);
        if self.last_minute.len() == MINUTE as usize {
            self.last_minute.pop_front();
        }
        let reached = |sample: Sample| sample.calls.saturating_sub(sample.unreachable);
        self.last_minute.push_back([canary, control].map(reached));
    }

    /// The finding that the canary got less than half of its share in the last minute.
    pub(super) fn unreachable(&self, step: &Step) -> Option<Finding> {
        let sum = |side: usize| -> f64 {
            self.last_minute
                .iter()
                .map(|calls| calls[side] as f64)
                .sum()
        };
        let (calls, all) = (sum(0), sum(0) + sum(1));
        let expected = all * f64::from(step.share) / f64::from(WHOLE);
        let is_missed = calls < expected / 2.0 && expected - calls > SHARE_SIGMAS * expected.sqrt();
        is_missed.then(|| {
            let message = format!(
                "{} got {calls} of the last {all} calls, where its share is {expected:.0}: callers \
                 do not reach its instances, or use an older route",
                self.name()
            );
            Finding::new(Cause::Unreachable, message)
        })
    }

    /// Whether no call to the canary was reported in this step.
    pub(super) fn has_no_data(&self) -> bool {
        self.analysis.totals().canary().calls == 0
    }

    /// Whether no call at all was reported in this step.
    pub(super) fn is_idle(&self) -> bool {
        self.has_no_data() && self.analysis.totals().control().calls == 0
    }

    pub(super) fn no_data(&self) -> Finding {
        let message = format!(
            "no call to {} was reported in this step, so nothing is known about it. Send calls \
             through the client crate, gRPC or Envoy. For a service without such callers, start it again with \
             --replace --if-no-data continue",
            self.name()
        );
        Finding::new(Cause::NoData, message)
    }

    /// Explains why a step waits.
    pub(super) fn explain(&self, wait: Wait, step: &Step) -> Finding {
        let faulty = |sources: &Sources| Some(self.faulty(sources.faulty_instance()?));
        match wait {
            Wait::Failures | Wait::AboveMargin => {
                faulty(&self.errors).unwrap_or_else(|| self.failures())
            }
            Wait::ClientErrors => {
                faulty(&self.client_errors).unwrap_or_else(|| self.client_errors())
            }
            Wait::Slower => {
                let over = self.analysis.latency(step.latency_limit).over_limit();
                let figure = over.map(|(name, figure)| self.latency(name, figure));
                let message = format!("{} is slower: {}", self.name(), figure.unwrap_or_default());
                Finding::new(Cause::Slower, message)
            }
            Wait::TooFewCalls => {
                let need = if step.needs_proof {
                    "the bake needs about 600 and 300, and more if calls fail"
                } else {
                    "the step needs 20, or more time"
                };
                let totals = self.analysis.totals();
                let message = format!(
                    "{} had {} calls in this step, and {} had {}. That is too few to decide: {need}",
                    self.name(),
                    totals.canary().calls,
                    self.canary.control_names(),
                    totals.control().calls,
                );
                Finding::new(Cause::TooFewCalls, message)
            }
        }
    }

    pub(super) fn failures(&self) -> Finding {
        let counts = self.counts("failed", |calls| calls.errors);
        let limit = self.limit(self.analysis.totals().tolerated_errors);
        let mut sources = self.errors.describe();
        if self.unreachable > 0 {
            sources += &format!(
                ". {} of the failed calls could use none of its instances",
                self.unreachable
            );
        }
        Finding::new(Cause::Failures, format!("{counts}. {limit}{sources}"))
    }

    pub(super) fn client_errors(&self) -> Finding {
        let verb = "returned a client error, such as 404 or NOT_FOUND, for";
        let counts = self.counts(verb, |calls| calls.client_errors);
        let limit = self.limit(self.analysis.totals().tolerated_client_errors);
        let sources = self.client_errors.describe();
        Finding::new(Cause::ClientErrors, format!("{counts}. {limit}{sources}"))
    }

    fn limit(&self, tolerated: f64) -> String {
        let calls = self.analysis.totals().canary().calls.max(1);
        format!("The limit is {:.2}%", 100.0 * tolerated / calls as f64)
    }

    /// What the bake has shown, and what it has not.
    pub(super) fn verdict(&self, step: &Step, intervals: u32) -> String {
        if self.has_no_data() {
            return format!("{} was NOT judged: no call to it was reported", self.name());
        }
        let mut verdict = self.counts("failed", |calls| calls.errors);
        let waits = self.analysis.waits(step, intervals);
        if waits.contains(&Wait::TooFewCalls) {
            verdict += ". These calls are too few for a proof";
        }
        let comparison = self.analysis.latency(step.latency_limit);
        let figure = comparison
            .over_limit()
            .or(comparison.figures().first().copied());
        match figure {
            Some((name, figure)) => {
                let latency = self.latency(name, figure);
                format!("{verdict}. Its {latency}{}", uncertainty(comparison))
            }
            None => format!("{verdict}. Its latency is unknown"),
        }
    }

    fn faulty(&self, instance: &str) -> Finding {
        let service = &self.canary.service;
        let message = format!(
            "nearly all failures of {} come from instance {instance}. That looks like a faulty \
             machine, not a bad release. To go on without it: trimtab instance drain {service} \
             {instance}",
            self.name()
        );
        Finding::new(Cause::InstanceFails, message)
    }

    /// For example: "catalog v42 failed 25 of 1190 calls in the step (2.1%), and v41 0.1%".
    fn counts(&self, verb: &str, count: fn(&JudgedCalls) -> u64) -> String {
        let totals = self.analysis.totals();
        let rate = |calls: &JudgedCalls| match calls.calls {
            0 => "had no calls".to_owned(),
            all => format!("{:.2}%", 100.0 * count(calls) as f64 / all as f64),
        };
        format!(
            "{} {verb} {} of {} calls in the step ({}), and {} {}",
            self.name(),
            count(totals.canary()),
            totals.canary().calls,
            rate(totals.canary()),
            self.canary.control_names(),
            rate(totals.control()),
        )
    }

    /// For example: "p50 is 31.0ms, that of v41 20.0ms, and the limit 25.0ms".
    fn latency(&self, name: &str, figure: Figure) -> String {
        let millis = |latency: Duration| format!("{:.1}ms", latency.as_secs_f64() * 1_000.0);
        let limit = (figure.limit).map(|limit| format!(", and the limit {}", millis(limit)));
        format!(
            "{name} is {}, that of {} {}{}",
            millis(figure.canary),
            self.canary.control_names(),
            millis(figure.control),
            limit.unwrap_or_default()
        )
    }

    pub(super) fn name(&self) -> String {
        format!("{} {}", self.canary.service, self.canary.group)
    }
}

/// With an estimate, the limit is wider than the plan says. Returns a sentence about that, after a
/// period.
fn uncertainty(comparison: Comparison) -> String {
    let Comparison::Estimated { mean } = comparison else {
        return String::new();
    };
    let factor = mean
        .limit
        .unwrap_or_default()
        .div_duration_f64(mean.control);
    if factor.is_finite() {
        format!(
            ". Callers report no latencies, so a canary up to {factor:.1} times as slow could have passed"
        )
    } else {
        ". Callers report no latencies, so any canary below this limit could have passed".to_owned()
    }
}
