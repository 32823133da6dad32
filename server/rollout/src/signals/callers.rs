//! Repeats the `error-rate` and `success-rate` comparisons on each caller's own reports.
//!
//! A busy or dishonest caller can dilute a regression until the combined reports look healthy.
//! It could also invent an outlier, so each caller's own reports decide which instance or sticky
//! user is left out of its comparison.
//!
//! A caller is held to the same threshold, and needs as much evidence, as a method. Its reports may
//! be false too, so they can keep a step from passing but never move traffic.

use std::collections::BTreeMap;

use prost::Message;
use trimtab_load::rate::{ALPHA, Fault};
use trimtab_load::table::Row;

use super::count::FaultTracker;
use super::counts::{STORED_SEGMENTS_MAX, Weights, traffic_split};
use super::{EVIDENCE_THRESHOLD, SIGNALS, Source};
use crate::assessment::{Context, with_one_point_margin};
use crate::finding::{Errors, Rates};
use crate::interval::Interval;
use crate::settings::Settings;
use crate::sides::Sides;
use crate::statistics::tally::Tally;
use crate::step::Stage;

/// Maximum number of callers in the leader's memory. Each replica has a lower limit, but may have
/// different callers.
pub(crate) const CALLERS_MAX: usize = 1_024;

/// Maximum number of callers whose evidence is checkpointed.
const STORED_CALLERS_MAX: usize = 3;

/// The evidence against a canary from each of its callers.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct CallerComparisons {
    #[prost(btree_map = "string, message", tag = "1")]
    callers: BTreeMap<String, Caller>,
    /// Callers whose evidence an operator has overruled for the rest of the rollout.
    #[prost(string, repeated, tag = "2")]
    overruled: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct Caller {
    #[prost(message, required, tag = "1")]
    failures: CallerFaults,
    #[prost(message, required, tag = "2")]
    unsuccessful: CallerFaults,
}

/// One caller's evidence for one kind of [`Fault`].
#[derive(Clone, PartialEq, Message)]
struct CallerFaults {
    #[prost(message, required, tag = "1")]
    tracker: FaultTracker,
    /// The control's faults across all steps.
    #[prost(message, required, tag = "2")]
    control: Tally,
    /// Whether the canary was worse as of the last interval.
    #[prost(bool, tag = "3")]
    is_worse: bool,
}

/// A caller for which the canary is significantly worse than the control.
#[derive(Debug)]
pub(crate) struct WorseForCaller {
    /// The signal whose threshold the canary exceeds.
    pub(crate) signal: &'static str,
    pub(crate) finding: Errors,
}

impl CallerComparisons {
    /// Starts a step, keeping the evidence from earlier ones.
    pub(crate) fn start_step(&mut self) {
        self.callers.values_mut().for_each(Caller::start_step);
    }

    /// Stops comparing the caller that the verdict currently names.
    ///
    /// The operator hasn't seen the others' evidence, so a forger mustn't get that overruled too.
    pub(crate) fn overrule(&mut self) {
        let named = Fault::ALL.into_iter().find_map(|fault| self.report(fault));
        if let Some(Errors::ForCaller { caller, .. }) = named {
            self.callers.remove(&caller);
            self.overruled.push(caller);
        }
    }

    /// Records an interval, and returns the caller with the strongest case against the canary.
    pub(crate) fn record(
        &mut self,
        context: &Context<'_>,
        interval: &Interval,
    ) -> Option<WorseForCaller> {
        if context.step.stage == Stage::FullTraffic {
            return None;
        }

        for name in interval.callers.keys() {
            if !self.callers.contains_key(name) && !self.overruled.contains(name) {
                self.callers.entry(name.clone()).or_default().start_step();
            }
        }
        self.keep_strongest(CALLERS_MAX);

        let mut worse = None;
        for signal in SIGNALS {
            let Source::Counts(fault, weights) = signal.source else {
                continue;
            };
            let settings = signal.settings(&context.rollout.plan);
            if settings.is_ignored {
                continue;
            }

            for (name, caller) in &mut self.callers {
                let faults = caller.faults_mut(fault);
                if let Some(own) = interval.callers.get(name)
                    && !context.is_after_step_back()
                {
                    let cold_start_errors = interval.sides.canary.cold_start_errors;
                    faults.record(context, own, fault, &settings, cold_start_errors);
                }
                faults.is_worse = faults.shows_regression(context, weights);
            }

            worse = worse.or(self.report(fault).map(|finding| WorseForCaller {
                signal: signal.name,
                finding,
            }));
        }
        worse
    }

    /// Returns the part that a checkpoint stores.
    pub(crate) fn to_stored(&self) -> Self {
        let suspicious = self
            .callers
            .iter()
            .filter(|(_, caller)| caller.is_suspicious());
        let mut stored = Self {
            callers: suspicious
                .map(|(name, caller)| (name.clone(), caller.clone()))
                .collect(),
            overruled: self.overruled.clone(),
        };

        stored.keep_strongest(STORED_CALLERS_MAX);
        for caller in stored.callers.values_mut() {
            for fault in Fault::ALL {
                caller
                    .faults_mut(fault)
                    .tracker
                    .keep_worst(STORED_SEGMENTS_MAX);
            }
        }
        stored
    }

    fn report(&self, fault: Fault) -> Option<Errors> {
        let callers = self.callers.iter();
        let worse = callers
            .map(|(name, caller)| (name, caller.faults(fault)))
            .filter(|(_, faults)| faults.is_worse);

        let others = worse.clone().count().checked_sub(1)?;
        let (name, faults) =
            worse.max_by(|(_, a), (_, b)| a.evidence().total_cmp(&b.evidence()))?;
        Some(Errors::ForCaller {
            caller: name.clone(),
            fault,
            rates: faults.rates(),
            others,
        })
    }

    /// Keeps only the `count` callers with the strongest case against the canary.
    fn keep_strongest(&mut self, count: usize) {
        if self.callers.len() > count {
            let mut ranked = Vec::from_iter(std::mem::take(&mut self.callers));
            ranked.sort_by(|(_, a), (_, b)| {
                let by_verdict = b.is_worse().cmp(&a.is_worse());
                by_verdict.then(b.evidence().total_cmp(&a.evidence()))
            });
            self.callers.extend(ranked.into_iter().take(count));
        }
    }
}

impl Caller {
    fn start_step(&mut self) {
        self.failures.tracker.start_step();
        self.unsuccessful.tracker.start_step();
    }

    fn faults(&self, fault: Fault) -> &CallerFaults {
        match fault {
            Fault::Failure => &self.failures,
            Fault::Unsuccessful => &self.unsuccessful,
        }
    }

    fn faults_mut(&mut self, fault: Fault) -> &mut CallerFaults {
        match fault {
            Fault::Failure => &mut self.failures,
            Fault::Unsuccessful => &mut self.unsuccessful,
        }
    }

    fn is_worse(&self) -> bool {
        self.failures.is_worse || self.unsuccessful.is_worse
    }

    /// Returns whether the caller has evidence that a new leader shouldn't lose.
    fn is_suspicious(&self) -> bool {
        let has_excess = |fault| self.faults(fault).tracker.step.excess() > 0.0;
        self.is_worse() || Fault::ALL.into_iter().any(has_excess)
    }

    fn evidence(&self) -> f64 {
        self.failures.evidence().max(self.unsuccessful.evidence())
    }
}

impl CallerFaults {
    /// Records the caller's `own` part of an interval.
    fn record(
        &mut self,
        context: &Context<'_>,
        own: &Interval,
        fault: Fault,
        settings: &Settings,
        cold_start_errors: u64,
    ) {
        let mut faults = Sides::from_fn(|side| {
            let traffic = &own.sides[side];
            let is_ignored = |method: &str, _: &Row| settings.ignores(method);
            let mut faults = traffic.faults(fault, context.ready[side].len() > 1, is_ignored);
            faults.all = faults.all.started(traffic.in_flight_change);
            faults
        });

        // It's unknown which callers saw the cold-start errors, so excuse them for each one. A
        // rollout only has a few, however many a caller invents.
        let mut excused = cold_start_errors as f64;
        if context.is_connecting {
            excused += own.sides.canary.load.unreachable as f64;
        }
        let excused = excused.min(faults.canary.all.total);
        faults.canary.all = faults.canary.all - Tally::new(excused, excused);

        let requests = faults.as_ref().map(|faults| faults.all.requests);
        if requests.canary + requests.control == 0.0 {
            return;
        }

        // After the bake, the canary's higher load can cause errors for a while. They mustn't add
        // to the evidence, which outlasts the step.
        let split =
            (context.step.stage <= Stage::Bake).then(|| traffic_split(context, own, requests));
        let threshold = with_one_point_margin(settings.threshold);
        self.control += faults.control.all;
        self.tracker
            .record(threshold, faults.canary, faults.control.all, split);
    }

    /// Returns whether the sequential test or the step's totals show that the canary is worse.
    ///
    /// The totals cover rare callers and the steps after the bake. Before the bake, the canary has
    /// so few requests that a single burst of errors could decide them.
    fn shows_regression(&self, context: &Context<'_>, weights: Weights) -> bool {
        let services = context.rollout.canaries.len() as f64;
        weights.per_method() * self.evidence() / services >= EVIDENCE_THRESHOLD
            || (context.step.stage >= Stage::Bake && self.is_step_worse())
    }

    /// Uses the alarms' significance level, since it's checked for every caller in every interval.
    fn is_step_worse(&self) -> bool {
        self.tracker.step.is_worse_at(ALPHA)
    }

    fn evidence(&self) -> f64 {
        self.tracker.test.evidence()
    }

    /// Returns this step's rates if they show the regression, or else those of all steps.
    fn rates(&self) -> Rates {
        let step = &self.tracker.step;
        let (canary, control) = if self.is_step_worse() {
            (step.canary.all, step.control)
        } else {
            (self.tracker.all_steps, self.control)
        };
        Rates {
            canary,
            control: control.mean(),
        }
    }
}
