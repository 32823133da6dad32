//! The `error-rate` and `success-rate` signals, which compare fault rates overall and per method.
//!
//! | Result | Condition |
//! |---|---|
//! | worse | A sequential test has enough evidence, or a rare method fails the end-of-bake test |
//! | worse under load | After the bake, a full minute is significantly worse than the control |
//! | service worse | After the bake, a repeated step is significantly worse than the control |
//! | suspected | A canary instance is an outlier |
//! | inconclusive | The last minute significantly exceeds the threshold |
//! | inconclusive | The bake's overall rate exceeds the threshold, or isn't yet proven low |
//! | service unstable | After the bake, a repeated step looks worse, and so does its last minute |

mod bake;
mod findings;
pub(crate) mod low_traffic;

use std::collections::BTreeMap;

use prost::Message;
use trimtab_load::methods::{COMBINED_METHODS_MAX, METHODS_MAX};
use trimtab_load::rate::Fault;
use trimtab_load::table::{Row, Table};
use trimtab_load::threshold::Threshold;
use trimtab_load::window::Window;

use self::bake::Bake;
use super::count::{FaultTracker, Totals};
use super::{Comparison, EVIDENCE_THRESHOLD};
use crate::assessment::{Assessment, Classification, Context, with_one_point_margin};
use crate::finding::{Errors, Finding, NoData};
use crate::interval::{Interval, Origin, row_faults};
use crate::outliers::ReleaseOutliers;
use crate::settings::Settings;
use crate::sides::{Side, Sides};
use crate::statistics::tally::{Breakdown, Tally, is_bucket_set};
use crate::step::{DECAY, INTERVALS_PER_MINUTE, Stage};

/// Maximum number of methods in a checkpoint. Checkpoints are written often, so must stay small.
const STORED_METHODS_MAX: usize = 3;

/// Maximum number of segments that a checkpoint stores for each fault rate.
pub(super) const STORED_SEGMENTS_MAX: usize = 3;

/// If an interval has fewer requests than this, the traffic split is estimated from the route's
/// weights. The observed request counts would be too noisy.
const OBSERVED_SPLIT_REQUESTS_MIN: u64 = 20;

/// A made-up request total, used to express the route's weights as request counts. It's so large
/// that subtracting one segment's real requests doesn't change the ratio.
const NOMINAL_REQUESTS: f64 = 1e9;

/// Once the evidence exceeds this level, every further increase is checkpointed immediately.
const STORED_EVIDENCE_MIN: f64 = 0.5;

/// A repeated step's fault rate is suspicious beyond this threshold, even if it isn't significant.
const PERSISTENT_THRESHOLD: Threshold = Threshold::new(1.5, 0.05);

/// A signal's shares of the false rollback budget.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Weights {
    /// The overall test's share.
    pub(super) all: f64,
    /// The share that is divided among the per-method tests.
    pub(super) methods: f64,
}

impl Weights {
    /// Returns one per-method test's share.
    pub(super) fn per_method(self) -> f64 {
        self.methods / METHODS_MAX as f64
    }
}

/// Compares how often one kind of [`Fault`] occurs in the canary and the control.
#[derive(Debug)]
pub(super) struct Counts {
    name: &'static str,
    fault: Fault,
    weights: Weights,
    settings: Settings,
    state: StoredState,
    last_minute: Window<Totals>,
    outliers: Sides<ReleaseOutliers>,
    /// The control's recent faults, by bucket set.
    control_bucket_sets: Breakdown,
    /// The canary's faults in this step, by method and status. This field and the next are only
    /// used in messages.
    statuses: Table,
    /// Requests in this step that couldn't reach the canary.
    unreachable_requests: u64,
}

/// The part of the signal that is checkpointed, and so survives a leader change.
#[derive(Clone, Message)]
struct StoredState {
    #[prost(message, required, tag = "1")]
    all: FaultTracker,
    #[prost(btree_map = "string, message", tag = "2")]
    methods: BTreeMap<String, FaultTracker>,
    #[prost(message, required, tag = "3")]
    bake: Bake,
}

/// The sequential test with the most evidence against the canary.
struct StrongestTest<'a> {
    evidence: f64,
    /// The method that the test covers, or `None` for the overall test.
    method: Option<&'a str>,
}

impl Comparison for Counts {
    fn start_step(&mut self) {
        let StoredState { all, methods, bake } = &mut self.state;
        for count in methods.values_mut().chain([all]) {
            count.start_step();
        }
        bake.start_step();
        self.last_minute.clear();
        self.statuses = Table::default();
        self.unreachable_requests = 0;
    }

    fn record(&mut self, context: &Context<'_>, interval: &Interval) -> Assessment {
        if context.is_after_step_back() {
            return Assessment::new(Classification::Skipped, NoData::JustSteppedBack);
        }

        let evidence_before = self.strongest_test(context).evidence;
        if interval.requests() > 0 {
            self.record_overall(context, interval);
            self.record_methods(context, interval);
            let unreachable = interval.sides.canary.load.unreachable;
            self.unreachable_requests = self.unreachable_requests.saturating_add(unreachable);
        }

        let StrongestTest { evidence, method } = self.strongest_test(context);
        let mut assessment = if evidence >= EVIDENCE_THRESHOLD {
            self.report_worse(method)
        } else if let Some(rare_method) = self.failing_rare_method(context) {
            self.report_worse(Some(rare_method))
        } else {
            self.assess_not_worse(context)
        };
        assessment.needs_checkpoint = evidence > evidence_before.max(STORED_EVIDENCE_MIN);
        assessment
    }

    fn state(&self) -> Vec<u8> {
        let mut state = self.state.clone();
        let mut methods: Vec<_> = std::mem::take(&mut state.methods).into_iter().collect();
        methods.retain(|(_, count)| count.step.excess() > 0.0);
        methods.sort_by(|(_, a), (_, b)| b.test.evidence().total_cmp(&a.test.evidence()));
        state
            .methods
            .extend(methods.into_iter().take(STORED_METHODS_MAX));

        for count in state.methods.values_mut().chain([&mut state.all]) {
            count.keep_worst(STORED_SEGMENTS_MAX);
        }
        state.bake.failures.keep_largest_totals(STORED_SEGMENTS_MAX);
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
            state: StoredState::decode(state).unwrap_or_default(),
            last_minute: Window::new(INTERVALS_PER_MINUTE),
            outliers: Sides::from_fn(|side| ReleaseOutliers::new(side, fault)),
            control_bucket_sets: Breakdown::default(),
            statuses: Table::default(),
            unreachable_requests: 0,
        }
    }

    fn record_overall(&mut self, context: &Context<'_>, interval: &Interval) {
        let faults = Sides::from_fn(|side| {
            let sample = &interval.sides[side];
            let ready = &context.ready[side];
            let is_ignored = |method: &str, _: &Row| self.settings.ignores(method);
            let mut faults = sample.faults(self.fault, ready.len() > 1, is_ignored);
            self.outliers[side].record(context, sample, &faults);
            faults.all = faults.all.started(sample.in_flight_change);
            faults
        });

        let control = self.record_control_faults(&faults.control);
        let split = self.expected_split(
            context,
            interval,
            Sides::new(faults.canary.all.requests, control.requests),
        );
        let threshold = self.settings.threshold;
        let (totals, tolerance) = self
            .state
            .all
            .record(threshold, faults.canary, control, split);
        if self.fault == Fault::Failure {
            let bake = &mut self.state.bake;
            bake.record(&totals.canary, tolerance, threshold);
        }

        match self.last_minute.newest_mut() {
            // Merge idle intervals into the newest entry so that they don't push faults out of the
            // window.
            Some(newest) if context.clock.idle_intervals > 0 => newest.merge(&totals),
            _ => {
                self.last_minute.push(totals);
            }
        }
    }

    /// Records the control's faults and returns their tally, excluding any outlier.
    ///
    /// One faulty instance or sticky user would otherwise raise the threshold and mask a bad
    /// canary.
    fn record_control_faults(&mut self, control: &Breakdown) -> Tally {
        let mut recent = control.clone();
        recent.segments.retain(|segment, _| is_bucket_set(*segment));
        recent.merge(&self.control_bucket_sets, DECAY);
        self.control_bucket_sets = recent;

        match self.control_bucket_sets.outlier() {
            Some(bucket_set) => control.without(bucket_set),
            None => control.all - self.outliers.control.worst_tally(control),
        }
    }

    /// Returns how the interval's faults would be split between canary and control if the releases
    /// were identical. The two values express a ratio.
    ///
    /// Returns `None` if the interval shouldn't count as evidence.
    fn expected_split(
        &self,
        context: &Context<'_>,
        interval: &Interval,
        requests: Sides<f64>,
    ) -> Option<Sides<f64>> {
        // After the bake, the canary's higher load can cause some errors, but is unlikely to make
        // most requests fail. Only collect evidence if the last minute's fault rate is above 50%.
        if context.step.stage > Stage::Bake
            && self.last_minute_totals().canary.all.mean() <= Some(0.5)
        {
            return None;
        }
        Some(traffic_split(context, interval, requests))
    }

    fn record_methods(&mut self, context: &Context<'_>, interval: &Interval) {
        let tables = interval.sides.as_ref().map(|sample| &sample.table);

        // Cold-start errors and an outlier instance's faults must be excluded. Per-method counts
        // aren't broken down by instance, so the only way to do that is to skip the whole interval.
        let is_skipped =
            interval.sides.canary.cold_start_errors > 0 || self.outliers.canary.has_candidate();

        // Use the traffic across all methods, since only one release may have served a rare one.
        let split = self.expected_split(
            context,
            interval,
            tables.map(|table| table.requests() as f64),
        );

        let methods = &mut self.state.methods;
        for (name, _) in Side::BOTH
            .into_iter()
            .flat_map(|side| tables[side].methods())
        {
            let has_capacity = methods.len() < COMBINED_METHODS_MAX;
            if !methods.contains_key(&**name) && has_capacity && !self.settings.ignores(name) {
                methods.entry(name.to_string()).or_default().start_step();
            }
        }

        for (name, count) in methods {
            let faults = tables.map(|table| {
                let mut faults = Breakdown::default();
                for row in table.rows_for(name) {
                    faults.add(row.set, row_faults(row, self.fault));
                }
                faults
            });

            let rows = tables.canary.rows_for(name).iter();
            for row in rows.filter(|row| self.fault.includes(row.status)) {
                self.statuses.add(name, Row { set: None, ..*row });
            }
            if !is_skipped {
                let threshold = with_one_point_margin(self.settings.threshold);
                count.record(threshold, faults.canary, faults.control.all, split);
            }
        }
    }

    fn strongest_test(&self, context: &Context<'_>) -> StrongestTest<'_> {
        let mut strongest_evidence = self.weights.all * self.state.all.test.evidence();
        let mut strongest_method = None;
        for (method, count) in &self.state.methods {
            let evidence = self.weights.per_method() * count.test.evidence();
            if evidence > strongest_evidence {
                strongest_evidence = evidence;
                strongest_method = Some(method.as_str());
            }
        }

        // Apply a Bonferroni correction, since each service is another opportunity for a false
        // rollback.
        strongest_evidence /= context.rollout.canaries.len() as f64;
        StrongestTest {
            evidence: strongest_evidence,
            method: strongest_method,
        }
    }

    fn failing_rare_method(&self, context: &Context<'_>) -> Option<&str> {
        let mut methods = self.state.methods.iter();
        let (method, _) = methods.find(|(_, count)| count.is_rare_and_worse(context))?;
        Some(method)
    }

    fn report_worse(&self, method: Option<&str>) -> Assessment {
        let method = method.or_else(|| self.responsible_method());
        let mut assessment = self.report(Classification::WorseCount, method);

        let count = method
            .and_then(|method| self.state.methods.get(method))
            .unwrap_or(&self.state.all);
        if count.step.canary.all.requests == 0.0 {
            let finding = NoData::NoCanaryRequests { excluded: 0 };
            assessment = Assessment::new(Classification::WorseCount, finding);
        }
        if count.all_steps.total > count.step.canary.all.total {
            assessment.add_finding(Errors::WithEarlierSteps(count.all_steps));
        }

        if self.fault == Fault::Failure && self.unreachable_requests > 0 {
            assessment.add_finding(Errors::Unreachable(self.unreachable_requests));
        }

        if self.fault != Fault::Failure {
            assessment.add_finding(Finding::SuggestIgnore {
                signal: self.name,
                detail: method.map(str::to_owned),
            });
        }
        assessment
    }

    fn assess_not_worse(&self, context: &Context<'_>) -> Assessment {
        let step = &self.state.all.step;
        let mut assessment = if let Some(suspicion) = self.report_faulty_instance(context) {
            suspicion
        } else if let Some(classification) = self.classify_recent_excess(context) {
            return self.report(classification, self.responsible_method());
        } else if let Some(missing) = self.unmet_bake_requirement(context) {
            missing
        } else if step.canary.all.requests == 0.0 {
            let excluded = context.requests.canary;
            Assessment::new(
                Classification::Skipped,
                NoData::NoCanaryRequests { excluded },
            )
        } else if self.fault == Fault::Failure
            && (low_traffic::is_low_traffic(context) || step.excess() > 0.0)
        {
            Assessment::new(Classification::Pass, Errors::UpperBound(step.canary.all))
        } else {
            Assessment::default()
        };

        let metric = step.metric(self.fault.noun());
        if metric.exceeds_threshold
            && assessment.classification < Classification::Inconclusive
            && let Some(outlier) = step.canary.outlier()
        {
            assessment.add_finding(Errors::OutlierExcluded(outlier));
        } else if metric.exceeds_threshold && assessment.classification == Classification::Pass {
            let worst = step
                .canary
                .worst()
                .filter(|segment| step.canary.without(*segment).mean() <= metric.threshold);
            assessment
                .add_finding(worst.map_or(Errors::WithinNoise, Errors::WithinThresholdWithout));
        }

        let excluded_errors = context.cold_start_errors;
        if self.fault == Fault::Failure && excluded_errors > 0 {
            assessment.add_finding(Errors::ColdStartsExcluded(excluded_errors));
        }

        assessment.metrics.push(metric);
        assessment
    }

    fn unmet_bake_requirement(&self, context: &Context<'_>) -> Option<Assessment> {
        let step = &self.state.all.step;
        if context.step.relies_on_baseline {
            bake::assess_excess(self.fault, step)
        } else if context.step.stage != Stage::Bake {
            None
        } else if let Some(excess) = bake::assess_excess(self.fault, step) {
            Some(excess)
        } else if self.fault != Fault::Failure {
            None
        } else if low_traffic::is_low_traffic(context) {
            low_traffic::assess_sample_sizes(context, step)
        } else {
            self.state.bake.assess_upper_bound(step)
        }
    }

    /// Classifies a fault rate that's too high, but that the sequential test hasn't confirmed.
    fn classify_recent_excess(&self, context: &Context<'_>) -> Option<Classification> {
        let (step, minute) = (&self.state.all.step, self.last_minute_totals());
        let is_after_bake = context.step.stage > Stage::Bake;
        let is_significant = minute.is_significantly_above_threshold();
        if is_after_bake && is_significant && self.last_minute.is_full() && minute.is_worse() {
            return Some(Classification::WorseUnderLoad);
        }

        // After the bake, the sequential test ignores moderate rates, and a minute may have too few
        // requests. If a repeated step looks bad, treat it like any degradation: a recovery has to
        // last, and the control has to show that it works before it gets more traffic.
        let threshold = PERSISTENT_THRESHOLD.above(step.control.mean().unwrap_or(0.0));
        let is_persistent = is_after_bake
            && context.rollout.phase.detour().is_some()
            && minute.excess() > 0.0
            && step.excess() > 0.0
            && step.canary.all.mean() > Some(threshold);
        if !is_persistent {
            is_significant.then_some(Classification::Inconclusive)
        } else if self.last_minute.is_full() && step.is_worse() {
            Some(Classification::ServiceWorse)
        } else {
            Some(Classification::ServiceUnstable)
        }
    }

    fn last_minute_totals(&self) -> Totals {
        let mut minute = Totals::default();
        for totals in self.last_minute.iter() {
            minute.merge(totals);
        }
        minute
    }
}

/// Returns the ratio in which the releases shared an interval's traffic, given their `requests`.
pub(super) fn traffic_split(
    context: &Context<'_>,
    interval: &Interval,
    requests: Sides<f64>,
) -> Sides<f64> {
    // At low traffic, one release often receives no requests and the test would learn nothing, so
    // use the weights instead of the observed counts.
    let is_sticky = Side::BOTH
        .iter()
        .any(|side| interval.sides[*side].load.sticky_requests > 0);
    if interval.requests() < OBSERVED_SPLIT_REQUESTS_MIN
        && !is_sticky
        && context.origin != Origin::Instances
    {
        let share = context.step.fraction();
        let fractions = Sides::new(share, 1.0 - share);
        return fractions.map(|fraction| NOMINAL_REQUESTS * fraction);
    }
    requests
}
