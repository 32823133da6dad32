//! Compares the faults of both releases, in all and for each method.
//!
//! | the signal is | if |
//! |---|---|
//! | worse | a sequential test has enough evidence, or the bake has proof for a rare method |
//! | suspected | an instance of the canary is a proven outlier, and still has faults |
//! | inconclusive | the last minute is clearly beyond the threshold |
//! | inconclusive | the bake lacks its proof of few failures |

mod bake;
mod describe;

use std::collections::BTreeMap;

use prost::Message;
use trimtab_load::methods::METHODS_MAX;
use trimtab_load::rate::Fault;
use trimtab_load::table::{Row, Table};
use trimtab_load::window::Window;

use self::bake::Bake;
use super::count::{Count, Totals};
use super::{Comparison, EVIDENCE_THRESHOLD};
use crate::assessment::{Assessment, Classification, Context, with_one_point};
use crate::interval::{Interval, faults_of};
use crate::settings::Settings;
use crate::sides::{Side, Sides};
use crate::statistics::outliers::Outliers;
use crate::statistics::tally::{Breakdown, PARTS_MAX, describe_part};
use crate::step::MINUTE;

/// A checkpoint is stored often, so it has only so many methods, and so many parts of each count.
const STORED_MAX: usize = 3;

/// The weight of the evidence of all calls, and that of all methods together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Weights {
    pub(super) all: f64,
    pub(super) methods: f64,
}

#[derive(Debug)]
pub(super) struct Counts {
    name: &'static str,
    fault: Fault,
    weights: Weights,
    settings: Settings,
    state: State,
    last_minute: Window<Totals>,
    outliers: Sides<Outliers>,
    /// The canary's faults in this step: by method and status, by caller, and the calls that found
    /// it unreachable. They explain a verdict.
    statuses: Table,
    identities: BTreeMap<String, u64>,
    unreachable: u64,
}

#[derive(Clone, Message)]
struct State {
    #[prost(message, required, tag = "1")]
    all: Count,
    #[prost(btree_map = "string, message", tag = "2")]
    methods: BTreeMap<String, Count>,
    #[prost(message, required, tag = "3")]
    bake: Bake,
}

impl Comparison for Counts {
    fn begin_step(&mut self) {
        let State { all, methods, bake } = &mut self.state;
        methods
            .values_mut()
            .chain([all])
            .for_each(Count::begin_step);
        bake.begin_step();
        self.last_minute.clear();
        (self.statuses, self.identities, self.unreachable) = Default::default();
    }

    fn add(&mut self, context: &Context<'_>, interval: &Interval) -> Assessment {
        if context.is_after_step_back() {
            let message = "calls from before the step back may still end";
            return Assessment::new(Classification::NotJudged, message);
        }
        let before = self.evidence(context).0;
        if interval.calls() > 0 {
            self.add_all(context, interval);
            self.add_methods(interval);
        }
        let (evidence, method) = self.evidence(context);
        let worse = (evidence >= EVIDENCE_THRESHOLD)
            .then_some(method)
            .or_else(|| self.worse_rare_method(context).map(Some));
        let mut assessment = match worse {
            Some(method) => self.worse(context, method),
            None => self.not_worse(context),
        };
        assessment.evidence = evidence;
        assessment.must_store = evidence > before.max(0.5);
        assessment
    }

    fn state(&self) -> Vec<u8> {
        let mut state = self.state.clone();
        let mut methods = Vec::from_iter(std::mem::take(&mut state.methods));
        methods.retain(|(_, count)| count.step.excess() > 0.0);
        methods.sort_by(|(_, a), (_, b)| b.test.evidence().total_cmp(&a.test.evidence()));
        state.methods.extend(methods.into_iter().take(STORED_MAX));
        for count in state.methods.values_mut().chain([&mut state.all]) {
            count.keep_worst(STORED_MAX);
        }
        state.bake.failures.keep_worst(STORED_MAX);
        state.encode_to_vec()
    }
}

impl Counts {
    pub(super) fn new(
        name: &'static str,
        fault: Fault,
        weights: Weights,
        settings: Settings,
        state: &[u8],
    ) -> Self {
        Self {
            name,
            fault,
            weights,
            settings,
            state: State::decode(state).unwrap_or_default(),
            last_minute: Window::new(MINUTE),
            outliers: Sides::default(),
            statuses: Table::default(),
            identities: BTreeMap::new(),
            unreachable: 0,
        }
    }

    fn add_all(&mut self, context: &Context<'_>, interval: &Interval) {
        let faults = Sides::from_fn(|side| {
            let (sample, ready) = (&interval.sides[side], &context.ready[side]);
            let is_ignored = |method: &str, _: &Row| self.settings.ignores(method);
            let faults = sample.faults(self.fault, ready.len() > 1, is_ignored);
            self.outliers[side].add(&faults, sample.unnamed_calls(), ready);
            faults
        });
        // A faulty instance of the control must not hide a bad canary.
        let control = faults.control.all - self.outliers.control.part_of(&faults.control);
        let calls = Sides::new(faults.canary.all.calls, control.calls);
        let threshold = self.settings.threshold;
        let (totals, tolerance) = self.state.all.add(threshold, faults.canary, control, calls);
        if self.fault == Fault::Failure {
            let bake = &mut self.state.bake;
            bake.add(&totals.canary, tolerance, threshold);
            bake.note_outliers(context, &self.outliers.canary);
        }
        match self.last_minute.newest_mut() {
            // Silence must not push faults out of the window.
            Some(newest) if context.clock.silent > 0 => newest.merge(&totals),
            _ => drop(self.last_minute.push(totals)),
        }
        let canary = &interval.sides.canary;
        self.unreachable = self.unreachable.saturating_add(canary.load.unreachable);
        for (identity, load) in &canary.identities {
            if self.identities.len() < PARTS_MAX || self.identities.contains_key(identity) {
                *self.identities.entry(identity.clone()).or_default() +=
                    self.fault.rate(load).faults;
            }
        }
    }

    fn add_methods(&mut self, interval: &Interval) {
        let tables = interval.sides.as_ref().map(|sample| &sample.table);
        // Callers do not report the methods of each instance. So the faults of one instance can be
        // left out only together with their whole interval.
        let is_skipped = interval.sides.canary.has_cold_failures
            || self.outliers.canary.standing_out().next().is_some();
        let methods = &mut self.state.methods;
        for (name, _) in Side::BOTH
            .into_iter()
            .flat_map(|side| tables[side].methods())
        {
            // Each replica chooses its methods, and can replace them.
            let has_room = methods.len() < 5 * METHODS_MAX;
            if !methods.contains_key(&**name) && has_room && !self.settings.ignores(name) {
                methods.entry(name.to_string()).or_default().begin_step();
            }
        }
        let calls = tables.map(|table| table.calls() as f64);
        for (name, count) in methods {
            let faults = tables.map(|table| {
                let mut faults = Breakdown::default();
                for row in table.of(name) {
                    faults.count(row.set, faults_of(row, self.fault));
                }
                faults
            });
            let rows = tables.canary.of(name).iter();
            for row in rows.filter(|row| self.fault.includes(row.status)) {
                self.statuses.add(name, Row { set: None, ..*row });
            }
            if !is_skipped {
                let threshold = with_one_point(self.settings.threshold);
                count.add(threshold, faults.canary, faults.control.all, calls);
            }
        }
    }

    /// The strongest evidence, with its method unless it is that of all calls.
    fn evidence(&self, context: &Context<'_>) -> (f64, Option<&str>) {
        let mut strongest = (self.weights.all * self.state.all.test.evidence(), None);
        for (method, count) in &self.state.methods {
            let evidence = self.weights.methods / METHODS_MAX as f64 * count.test.evidence();
            if evidence > strongest.0 {
                strongest = (evidence, Some(method.as_str()));
            }
        }
        // More services must not cause more false rollbacks.
        strongest.0 /= context.rollout.canaries.len() as f64;
        strongest
    }

    fn worse_rare_method(&self, context: &Context<'_>) -> Option<&str> {
        let mut methods = self.state.methods.iter();
        let (method, _) = methods.find(|(_, count)| count.is_rare_and_worse(context))?;
        Some(method)
    }

    fn worse(&self, context: &Context<'_>, method: Option<&str>) -> Assessment {
        let method = method.or_else(|| self.main_method());
        let mut assessment = self.describe(context, Classification::WorseCount, method);
        if context.step.index > 0 && !self.state.all.step.is_worse() && method.is_none() {
            assessment.remark("the proof also has the calls of earlier steps");
        }
        if self.fault == Fault::Failure && self.unreachable > 0 {
            let calls = self.unreachable;
            assessment.remark(&format!("{calls} calls could use none of its instances"));
        }
        let identities = self.identities.iter().filter(|(_, faults)| **faults > 0);
        if let Some((identity, _)) = identities.max_by_key(|(_, faults)| **faults) {
            assessment.remark(&format!("the caller that reported most is {identity}"));
        }
        if self.fault != Fault::Failure {
            let option = match method {
                Some(method) => format!("'{}:{method}'", self.name),
                None => self.name.to_owned(),
            };
            assessment.remark(&format!(
                "if that is intended, start the rollout with --ignore {option}"
            ));
        }
        assessment
    }

    fn not_worse(&self, context: &Context<'_>) -> Assessment {
        let step = &self.state.all.step;
        let mut assessment = if let Some(message) = self.faulty_instance(context) {
            Assessment::new(Classification::Suspected, message)
        } else if self.minute().is_clearly_beyond() {
            return self.describe(context, Classification::Inconclusive, self.main_method());
        } else if let Some(missing) = self.missing_for_bake(context) {
            missing
        } else if step.canary.all.calls == 0.0 {
            let message = format!("no call to {} was reported", context.name());
            Assessment::new(Classification::NotJudged, message)
        } else {
            Assessment::default()
        };
        let metric = step.metric(self.fault.noun());
        if metric.is_beyond && assessment.classification == Classification::Passes {
            let worst = step.canary.worst();
            let worst = worst.filter(|part| step.canary.without(*part).mean() <= metric.threshold);
            assessment.remark(&match worst {
                Some(part) => format!("it is within the threshold without {}", describe_part(part)),
                None => "chance can explain that it is beyond the threshold".to_owned(),
            });
        }
        if let (Fault::Failure, cold @ 1..) = (self.fault, context.cold_failures) {
            assessment.remark(&format!(
                "{cold} failures among the first calls of new instances do not count"
            ));
        }
        assessment.metrics.push(metric);
        assessment
    }

    fn missing_for_bake(&self, context: &Context<'_>) -> Option<Assessment> {
        let (bake, step) = (&self.state.bake, &self.state.all.step);
        let bake = Some(bake).filter(|_| self.fault == Fault::Failure)?;
        let zone = bake.untested_zone(context, &step.canary, &self.outliers.canary);
        zone.or_else(|| bake.missing_proof(context, step))
    }

    fn minute(&self) -> Totals {
        let mut minute = Totals::default();
        self.last_minute
            .iter()
            .for_each(|totals| minute.merge(totals));
        minute
    }
}
