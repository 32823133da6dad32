//! Compares one mean between the releases over a sliding window.
//!
//! If the mean crosses its threshold, the sign test decides whether the difference is significant,
//! and the recent trend shows whether the canary is still warming up.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use trimtab_load::threshold::Threshold;
use trimtab_proto::v1::{Metric, MetricUnit};

use crate::assessment::{Classification, Context, metric};
use crate::finding::{Caveat, Quantity};
use crate::sides::{Side, Sides};
use crate::statistics::sign_test;
use crate::statistics::tally::{Breakdown, Segment, Tally};
use crate::step::{LONG_WINDOW, OBSERVATIONS_MIN, TREND};
use crate::warm_up;

/// Significance levels for an overall mean.
///
/// The sign test misses problems confined to a few intervals, so a mean that crosses its threshold
/// is always at least inconclusive.
const OVERALL_ALPHAS: SignificanceLevels = SignificanceLevels {
    inconclusive: f64::INFINITY,
    worse: 1e-4,
};

/// Significance levels for percentiles, methods and other details. They're stricter because dozens
/// of details are tested repeatedly.
const DETAIL_ALPHAS: SignificanceLevels = SignificanceLevels {
    inconclusive: 1e-3,
    worse: 1e-5,
};

/// The age range that selects every observation in [`Measurements::values`].
pub(super) const ALL_AGES: Range<u32> = 0..u32::MAX;

/// Sign test p-values below which a mean is classified as inconclusive or worse.
struct SignificanceLevels {
    inconclusive: f64,
    worse: f64,
}

/// Describes how to label and compare a mean.
#[derive(Clone, Debug)]
pub(super) struct Rule {
    /// The name shown in the verdict.
    pub(super) name: String,
    pub(super) quantity: Quantity,
    pub(super) unit: MetricUnit,
    pub(super) threshold: Threshold,
    pub(super) must_not_fall: bool,
    pub(super) scope: Scope,
    /// Only observations less than this many intervals old contribute to the mean.
    pub(super) age_limit: u32,
    /// Extra tolerance added to the threshold. Ignored if `must_not_fall` is set.
    pub(super) allowance: f64,
    pub(super) cap: Option<SeverityCap>,
}

/// The most severe classification that a mean can receive, and the reason for that limit.
#[derive(Clone, Debug)]
pub(super) struct SeverityCap {
    highest: Classification,
    reason: Caveat,
}

/// What a mean covers, which determines its significance levels.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Scope {
    AllRequests,
    /// A value that a few requests can dominate, such as a percentile.
    Detail,
    /// Like `Detail`, for a single method. The rule's name is the method name.
    Method,
}

/// The result of comparing one mean.
#[derive(Debug)]
pub(super) struct MeanComparison {
    pub(super) rule: Rule,
    pub(super) metric: Metric,
    pub(super) classification: Classification,
    /// Whether the window has enough observations to show a difference.
    pub(super) has_enough_data: bool,
    /// Why the classification differs from what the values suggest.
    pub(super) caveat: Option<Caveat>,
}

/// A data source for [`Rule::compare`].
pub(super) trait Measurements {
    /// Aggregates the observations whose age in intervals is within `ages`.
    fn values(&self, ages: Range<u32>) -> Option<Sides<f64>>;

    /// Returns the number of observations.
    fn observation_count(&self) -> usize;

    /// Returns per-observation values for the sign test, given the whole window's `threshold`.
    fn observations(&self, threshold: f64) -> Vec<Sides<f64>>;
}

/// A sliding window of observations of one mean.
///
/// An observation normally covers one interval. At low traffic, it's extended until both releases
/// have received a request.
#[derive(Debug, Default)]
pub(super) struct Series {
    /// Accumulates intervals until both releases have received traffic.
    pending: Sides<Breakdown>,
    /// Observations and the intervals in which they completed, oldest first.
    window: VecDeque<(u32, Observation)>,
}

/// Both releases' tallies for the same period, scaled to the same request count.
///
/// When observations are summed, each period and method then has the same influence on the canary's
/// mean as on the control's.
#[derive(Clone, Debug, Default)]
pub(super) struct Observation {
    all: Sides<Tally>,
    /// For each bucket set with traffic, the tallies excluding that set.
    without: BTreeMap<Segment, Sides<Tally>>,
}

/// A series as of a given interval, optionally excluding one bucket set.
#[derive(Clone, Copy)]
pub(super) struct SeriesView<'a> {
    series: &'a Series,
    /// The current interval's number. Counting starts when this leader begins observing the step.
    now: u32,
    excluded: Option<Segment>,
}

// === impl SeverityCap ===

impl SeverityCap {
    pub(super) fn new(highest: Classification, reason: Caveat) -> Self {
        Self { highest, reason }
    }
}

// === impl Rule ===

impl Rule {
    /// Creates a rule for an overall mean for which higher is worse.
    pub(super) fn new(
        name: &str,
        quantity: Quantity,
        unit: MetricUnit,
        threshold: Threshold,
    ) -> Rule {
        Rule {
            name: name.to_owned(),
            quantity,
            unit,
            threshold,
            must_not_fall: false,
            scope: Scope::AllRequests,
            age_limit: u32::MAX,
            allowance: 0.0,
            cap: None,
        }
    }

    /// Compares the canary's mean with the threshold, or returns `None` if there are no
    /// observations.
    pub(super) fn compare(
        &self,
        context: &Context<'_>,
        measurements: &impl Measurements,
    ) -> Option<MeanComparison> {
        let values = measurements.values(0..self.age_limit)?;
        let threshold = self.threshold_for(values);
        let has_enough_data = measurements.observation_count() >= OBSERVATIONS_MIN;
        let exceeds_threshold = self.exceeds_threshold(values);

        let (mut classification, mut caveat) = if exceeds_threshold {
            self.classify_excess(context, measurements, values)
        } else {
            (Classification::Pass, None)
        };

        if let Some(SeverityCap { highest, reason }) = &self.cap {
            // Missing series read as 0, so two zeros may mean that there is no data. If the
            // cap is `Skipped`, skip the comparison instead of passing it.
            let has_no_data = values == Sides::default() && *highest == Classification::Skipped;
            let is_capped = exceeds_threshold && classification >= *highest;
            if is_capped || has_no_data {
                classification = *highest;
                caveat = Some(reason.clone());
            }
        }

        let metric = Metric {
            exceeds_threshold,
            ..metric(&self.name, self.unit, values.map(Some), Some(threshold))
        };
        Some(MeanComparison {
            rule: self.clone(),
            metric,
            classification,
            has_enough_data,
            caveat,
        })
    }

    /// Classifies `values` that crossed the threshold according to their statistical significance.
    ///
    /// An insignificant difference passes with a caveat.
    fn classify_excess(
        &self,
        context: &Context<'_>,
        measurements: &impl Measurements,
        values: Sides<f64>,
    ) -> (Classification, Option<Caveat>) {
        let observations: Vec<_> = measurements
            .observations(self.threshold_for(values))
            .into_iter()
            .map(|observation| self.orient(observation))
            .collect();
        let p_value = sign_test::p_value(&observations);
        let SignificanceLevels {
            inconclusive,
            worse,
        } = match self.scope {
            Scope::AllRequests => OVERALL_ALPHAS,
            Scope::Detail | Scope::Method => DETAIL_ALPHAS,
        };

        let classification = if p_value < worse && self.is_sustained(context, measurements) {
            Classification::SustainedWorseMean
        } else if p_value < worse {
            Classification::WorseMean
        } else if p_value < inconclusive {
            Classification::Inconclusive
        } else {
            return (Classification::Pass, Some(Caveat::Noise));
        };
        (classification, None)
    }

    pub(super) fn exceeds_threshold(&self, values: Sides<f64>) -> bool {
        let comparison = Sides::new(values.canary, self.threshold_for(values));
        let Sides { canary, control } = self.orient(comparison);
        canary > control
    }

    fn threshold_for(&self, values: Sides<f64>) -> f64 {
        if self.must_not_fall {
            self.threshold.below(values.control)
        } else {
            self.threshold.above(values.control) + self.allowance
        }
    }

    /// Swaps the sides of a must-not-fall mean, so that `canary > control` always means worse.
    fn orient(&self, values: Sides<f64>) -> Sides<f64> {
        if self.must_not_fall {
            Sides::new(values.control, values.canary)
        } else {
            values
        }
    }

    /// Returns whether the regression has persisted after warm-up without improving.
    fn is_sustained(&self, context: &Context<'_>, measurements: &impl Measurements) -> bool {
        let periods = measurements
            .values(0..TREND)
            .zip(measurements.values(TREND..2 * TREND));
        periods.is_some_and(|(last, before)| {
            self.exceeds_threshold(last)
                && warm_up::has_ended(&context.clock, self.orient(last), self.orient(before))
        })
    }
}

// === impl Series ===

impl Series {
    /// Records an interval, and returns the observation that it completes, if any.
    pub(super) fn record(&mut self, now: u32, interval: &Sides<Breakdown>) -> Option<&Observation> {
        for side in Side::BOTH {
            self.pending[side].merge(&interval[side], 1.0);
        }
        let requests = self.pending.as_ref().map(|side| side.all.requests);
        if requests.canary.min(requests.control) == 0.0 {
            return None;
        }

        let pending = std::mem::take(&mut self.pending);
        let segments = pending
            .canary
            .segments
            .keys()
            .chain(pending.control.segments.keys());
        let exclude = |segment: &Segment| {
            let rest = pending.as_ref().map(|side| side.without(*segment));
            (*segment, equalize_weights(rest))
        };
        let observation = Observation {
            all: equalize_weights(pending.as_ref().map(|side| side.all)),
            without: segments.map(exclude).collect(),
        };

        self.push(now, observation);
        self.window.back().map(|(_, observation)| observation)
    }

    pub(super) fn push(&mut self, now: u32, observation: Observation) {
        if observation.all.canary.requests > 0.0 {
            self.window.push_back((now, observation));
        }

        // Keep at least twice the minimum number of observations regardless of age, or a
        // low-traffic service would never have enough for the sign test.
        while let Some((oldest, _)) = self.window.front()
            && self.window.len() > 2 * OBSERVATIONS_MIN
            && (now - oldest >= LONG_WINDOW || self.window.len() > LONG_WINDOW as usize)
        {
            self.window.pop_front();
        }
    }

    /// Compares the releases according to `rule`.
    ///
    /// A mean that crosses the threshold is rechecked without the canary's worst bucket set, so
    /// that a single sticky user can't fail a release.
    pub(super) fn compare(&self, context: &Context<'_>, rule: &Rule) -> Option<MeanComparison> {
        let comparison = rule.compare(context, &self.view(context, None))?;
        if !comparison.metric.exceeds_threshold {
            return Some(comparison);
        }

        let best_view = self.most_favorable_view(context, rule);
        let Some(segment) = best_view.excluded else {
            return Some(comparison);
        };

        let mut adjusted = rule.compare(context, &best_view)?;
        if !adjusted.metric.exceeds_threshold {
            adjusted.caveat = Some(Caveat::Without(segment));
        }
        Some(adjusted)
    }

    /// Returns the view in which the canary compares best, excluding at most one bucket set.
    pub(super) fn most_favorable_view(&self, context: &Context<'_>, rule: &Rule) -> SeriesView<'_> {
        let segments: BTreeSet<&Segment> = self
            .window
            .iter()
            .flat_map(|(_, observation)| observation.without.keys())
            .collect();
        let ratio = |view: &SeriesView<'_>| {
            let values = view.values(ALL_AGES).map(|values| rule.orient(values));
            values.map_or(f64::INFINITY, |values| values.canary / values.control)
        };

        let mut best_view = self.view(context, None);
        for segment in segments {
            let view = self.view(context, Some(*segment));
            if ratio(&view) < ratio(&best_view) {
                best_view = view;
            }
        }
        best_view
    }

    fn view(&self, context: &Context<'_>, excluded: Option<Segment>) -> SeriesView<'_> {
        SeriesView {
            series: self,
            now: context.clock.observed_intervals,
            excluded,
        }
    }
}

/// Scales both tallies to the same weight: half the harmonic mean of their request counts, as in
/// the Mantel-Haenszel estimator (1959).
fn equalize_weights(tallies: Sides<Tally>) -> Sides<Tally> {
    let Sides { canary, control } = tallies.map(|tally| tally.requests);
    let weight = canary * control / (canary + control).max(f64::MIN_POSITIVE);
    tallies.map(|tally| tally.scaled_to(weight))
}

// === impl Observation ===

impl Observation {
    pub(super) fn merge(&mut self, other: &Observation) {
        let add = |sum: &mut Sides<Tally>, more: Sides<Tally>| {
            *sum = Sides::from_fn(|side| sum[side] + more[side]);
        };
        // `without[set]` is the sum excluding that bucket set. A set seen for the first time has
        // nothing to exclude yet, so its entry starts as a copy of `all`.
        for segment in other.without.keys() {
            self.without.entry(*segment).or_insert(self.all);
        }
        for (segment, sum) in &mut self.without {
            add(sum, other.tallies_without(Some(*segment)));
        }
        add(&mut self.all, other.all);
    }

    fn tallies_without(&self, excluded: Option<Segment>) -> Sides<Tally> {
        *excluded
            .and_then(|segment| self.without.get(&segment))
            .unwrap_or(&self.all)
    }
}

impl Measurements for SeriesView<'_> {
    fn values(&self, ages: Range<u32>) -> Option<Sides<f64>> {
        let mut sum = Sides::<Tally>::default();
        for (completed_at, observation) in &self.series.window {
            if ages.contains(&(self.now - completed_at)) {
                let Sides { canary, control } = observation.tallies_without(self.excluded);
                sum = Sides::new(sum.canary + canary, sum.control + control);
            }
        }
        sum.map(Tally::mean).both()
    }

    fn observation_count(&self) -> usize {
        self.series.window.len()
    }

    fn observations(&self, _: f64) -> Vec<Sides<f64>> {
        self.series
            .window
            .iter()
            .filter_map(|(_, observation)| {
                observation
                    .tallies_without(self.excluded)
                    .map(Tally::mean)
                    .both()
            })
            .collect()
    }
}
