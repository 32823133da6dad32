//! One mean of both releases in the last minutes, and its comparison.
//!
//! A mean is beyond its threshold by its value over the window. The sign test then decides whether
//! chance explains that. Its last minutes show whether the canary is still warming up.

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

/// Significance levels for an overall mean. The sign test can't see a problem that is confined to a
/// few intervals, so a mean beyond its threshold is inconclusive whatever its p-value.
const ALPHAS: SignificanceLevels = SignificanceLevels {
    inconclusive: f64::INFINITY,
    worse: 1e-4,
};

/// The limits for a detail. A service has dozens of details, and each is tested again and again.
/// So the limits are stricter, or some detail would reach them by chance.
const DETAIL_ALPHAS: SignificanceLevels = SignificanceLevels {
    inconclusive: 1e-3,
    worse: 1e-5,
};

/// The results of the sign test below which a mean is inconclusive, and below which it is worse.
struct SignificanceLevels {
    inconclusive: f64,
    worse: f64,
}

/// How one mean is named and compared.
#[derive(Clone, Debug)]
pub(super) struct Rule {
    /// The name of the mean in the verdict.
    pub(super) name: String,
    pub(super) quantity: Quantity,
    pub(super) unit: MetricUnit,
    pub(super) threshold: Threshold,
    pub(super) must_not_fall: bool,
    pub(super) scope: Scope,
    /// The mean is computed from the observations that are younger than this many intervals.
    pub(super) ages: u32,
    /// An amount that is added to the threshold of a mean that must not rise.
    pub(super) allowance: f64,
    /// The highest classification that the mean can have now, and the reason.
    pub(super) caveat: Option<(Classification, Caveat)>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Scope {
    AllRequests,
    /// A value that few calls decide, such as a percentile.
    Detail,
    /// A detail whose name is that of a method.
    Method,
}

/// The result for one mean.
#[derive(Debug)]
pub(super) struct MeanComparison {
    pub(super) rule: Rule,
    pub(super) metric: Metric,
    pub(super) classification: Classification,
    /// Whether the window has enough observations to show a difference.
    pub(super) has_enough_data: bool,
    /// Why the classification is not what the values suggest.
    pub(super) caveat: Option<Caveat>,
}

/// The values that [`Rule::compare`] needs.
pub(super) trait Measurements {
    /// The values over the observations whose age, in intervals, is in this range.
    fn values(&self, ages: Range<u32>) -> Option<Sides<f64>>;

    /// The number of observations.
    fn count(&self) -> usize;

    /// The values of each observation, for the sign test. `threshold` is that of the window.
    fn observations(&self, threshold: f64) -> Vec<Sides<f64>>;
}

/// The observations of one mean. An observation is one interval, or as many as it takes until both
/// releases have had a call.
#[derive(Debug, Default)]
pub(super) struct Series {
    pending: Sides<Breakdown>,
    /// The observations, oldest first, each with the interval in which it ended.
    window: VecDeque<(u32, Observation)>,
}

/// The calls of both releases in the same time, scaled to the same number of calls. So a sum of
/// observations compares the releases over the same times and the same mix of methods.
#[derive(Clone, Debug, Default)]
pub(super) struct Observation {
    all: Sides<Tally>,
    /// For each set of sticky users that had calls, the tallies without that set.
    without: BTreeMap<Segment, Sides<Tally>>,
}

/// A series at some time, perhaps without one set of sticky users.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    series: &'a Series,
    now: u32,
    without: Option<Segment>,
}

// === impl Rule ===

impl Rule {
    /// Creates the rule of a mean over all calls that must not rise.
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
            ages: u32::MAX,
            allowance: 0.0,
            caveat: None,
        }
    }

    /// Compares the canary's mean with its threshold. `None` without observations.
    pub(super) fn compare(
        &self,
        context: &Context<'_>,
        measurements: &impl Measurements,
    ) -> Option<MeanComparison> {
        let values = measurements.values(0..self.ages)?;
        let threshold = self.threshold_for(values);
        let has_enough_data = measurements.count() >= OBSERVATIONS_MIN;
        let exceeds_threshold = self.exceeds_threshold(values);

        let (mut classification, mut caveat) = if exceeds_threshold {
            self.classify_excess(context, measurements, values)
        } else {
            (Classification::Pass, None)
        };

        if let Some((highest, reason)) = &self.caveat {
            // A missing series counts as 0. So if the caveat says that the mean cannot be judged,
            // two zeros are no proof that it passes.
            let has_no_data = values == Sides::default() && *highest == Classification::Skipped;
            if exceeds_threshold && classification >= *highest || has_no_data {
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

    /// Classifies `values` that are beyond their threshold, by how well chance explains them. Also
    /// returns a remark if they pass.
    fn classify_excess(
        &self,
        context: &Context<'_>,
        measurements: &impl Measurements,
        values: Sides<f64>,
    ) -> (Classification, Option<Caveat>) {
        let observations: Vec<_> = measurements
            .observations(self.threshold_for(values))
            .into_iter()
            .map(|each| self.higher_is_worse(each))
            .collect();
        let p_value = sign_test::p_value(&observations);
        let SignificanceLevels {
            inconclusive,
            worse,
        } = match self.scope {
            Scope::AllRequests => ALPHAS,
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
        let Sides { canary, control } = self.higher_is_worse(comparison);
        canary > control
    }

    fn threshold_for(&self, values: Sides<f64>) -> f64 {
        if self.must_not_fall {
            self.threshold.below(values.control)
        } else {
            self.threshold.above(values.control) + self.allowance
        }
    }

    /// Swaps the values of a mean that must not fall, so that a higher value of the canary is
    /// always worse.
    fn higher_is_worse(&self, values: Sides<f64>) -> Sides<f64> {
        if self.must_not_fall {
            Sides::new(values.control, values.canary)
        } else {
            values
        }
    }

    /// Whether the canary has been warm for some minutes, and has not improved in them.
    fn is_sustained(&self, context: &Context<'_>, measurements: &impl Measurements) -> bool {
        let minutes = measurements
            .values(0..TREND)
            .zip(measurements.values(TREND..2 * TREND));
        minutes.is_some_and(|(last, before)| {
            self.exceeds_threshold(last)
                && warm_up::has_ended(
                    &context.clock,
                    self.higher_is_worse(last),
                    self.higher_is_worse(before),
                )
        })
    }
}

// === impl Series ===

impl Series {
    /// Adds an interval. Returns the observation that it completes.
    pub(super) fn add(&mut self, now: u32, interval: &Sides<Breakdown>) -> Option<&Observation> {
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
        let without = |segment: &Segment| {
            let rest = pending.as_ref().map(|side| side.without(*segment));
            (*segment, matched(rest))
        };
        let observation = Observation {
            all: matched(pending.as_ref().map(|side| side.all)),
            without: segments.map(without).collect(),
        };

        self.push(now, observation);
        self.window.back().map(|(_, observation)| observation)
    }

    pub(super) fn push(&mut self, now: u32, observation: Observation) {
        if observation.all.canary.requests > 0.0 {
            self.window.push_back((now, observation));
        }

        // Old observations are dropped, but only down to twice the minimum. Otherwise a quiet
        // service would never have enough of them for the sign test.
        while let Some((oldest, _)) = self.window.front()
            && self.window.len() > 2 * OBSERVATIONS_MIN
            && (now - oldest >= LONG_WINDOW || self.window.len() > LONG_WINDOW as usize)
        {
            self.window.pop_front();
        }
    }

    /// One user is not the release. So a mean that is beyond its threshold is compared again,
    /// without the set of sticky users that speaks most against the canary.
    pub(super) fn compare(&self, context: &Context<'_>, rule: &Rule) -> Option<MeanComparison> {
        let comparison = rule.compare(context, &self.view(context, None))?;
        if !comparison.metric.exceeds_threshold {
            return Some(comparison);
        }

        let best_view = self.most_favorable_view(context, rule);
        let Some(segment) = best_view.without else {
            return Some(comparison);
        };

        let mut rest = rule.compare(context, &best_view)?;
        if !rest.metric.exceeds_threshold {
            rest.caveat = Some(Caveat::Without(segment));
        }
        Some(rest)
    }

    /// The view in which the canary does best.
    pub(super) fn most_favorable_view(&self, context: &Context<'_>, rule: &Rule) -> View<'_> {
        let segments: BTreeSet<&Segment> = self
            .window
            .iter()
            .flat_map(|(_, each)| each.without.keys())
            .collect();
        let ratio = |view: &View<'_>| {
            let values = view
                .values(0..u32::MAX)
                .map(|values| rule.higher_is_worse(values));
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

    fn view(&self, context: &Context<'_>, without: Option<Segment>) -> View<'_> {
        View {
            series: self,
            now: context.clock.seen,
            without,
        }
    }
}

/// Gives both releases the same weight. It is half the harmonic mean of their calls, as in the
/// estimator of Mantel and Haenszel (1959).
fn matched(tallies: Sides<Tally>) -> Sides<Tally> {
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
        // A set that is new here has had no calls so far, so the sum without it is the whole sum.
        for segment in other.without.keys() {
            self.without.entry(*segment).or_insert(self.all);
        }
        for (segment, sum) in &mut self.without {
            add(sum, other.tallies_without(Some(*segment)));
        }
        add(&mut self.all, other.all);
    }

    fn tallies_without(&self, without: Option<Segment>) -> Sides<Tally> {
        *without
            .and_then(|segment| self.without.get(&segment))
            .unwrap_or(&self.all)
    }
}

impl Measurements for View<'_> {
    fn values(&self, ages: Range<u32>) -> Option<Sides<f64>> {
        let mut sum = Sides::<Tally>::default();
        for (at, observation) in &self.series.window {
            if ages.contains(&(self.now - at)) {
                let Sides { canary, control } = observation.tallies_without(self.without);
                sum = Sides::new(sum.canary + canary, sum.control + control);
            }
        }
        sum.map(Tally::mean).both()
    }

    fn count(&self) -> usize {
        self.series.window.len()
    }

    fn observations(&self, _: f64) -> Vec<Sides<f64>> {
        self.series
            .window
            .iter()
            .filter_map(|(_, each)| each.tallies_without(self.without).map(Tally::mean).both())
            .collect()
    }
}
