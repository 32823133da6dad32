//! Shared implementation of the signals that compare averages.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use trimtab_load::methods::COMBINED_METHODS_MAX;

use super::Comparison;
use super::series::{MeanComparison, Rule, Scope, Series};
use crate::assessment::{Assessment, Classification, Context};
use crate::finding::{Finding, Mean, NoData};
use crate::interval::Interval;
use crate::settings::Settings;
use crate::sides::Sides;
use crate::statistics::tally::Breakdown;
use crate::step::Stage;

/// Maximum number of methods listed in a verdict.
const LISTED_METHODS_MAX: usize = 3;

/// Extracts a signal's samples from an interval, or explains why there are none.
pub(crate) type ObserveFn =
    fn(&Context<'_>, &Interval, &Settings) -> Result<Vec<MeanSample>, NoData>;

/// When a signal is evaluated.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Schedule {
    Always,
    /// Only at the end of the bake, because earlier measurements would be misleading. At small
    /// shares, background work inflates the cost per request. A new process also needs a few
    /// minutes to fill its caches and pools.
    AtEndOfBake,
}

/// One interval's sample of a mean.
pub(crate) struct MeanSample {
    pub(super) rule: Rule,
    pub(super) sides: Sides<Breakdown>,
}

/// A signal that compares each of the means that its [`ObserveFn`] samples.
#[derive(Debug)]
pub(super) struct Means {
    observe: ObserveFn,
    schedule: Schedule,
    settings: Settings,
    series: BTreeMap<String, (Rule, Series)>,
    assessor: Assessor,
}

/// Combines the comparisons of several means into one assessment.
#[derive(Debug)]
pub(super) struct Assessor {
    signal: &'static str,
}

impl Means {
    pub(super) fn new(
        signal: &'static str,
        observe: ObserveFn,
        schedule: Schedule,
        settings: Settings,
    ) -> Self {
        Self {
            observe,
            schedule,
            settings,
            series: BTreeMap::new(),
            assessor: Assessor::new(signal),
        }
    }
}

impl Comparison for Means {
    fn start_step(&mut self) {
        self.series.clear();
    }

    fn record(&mut self, context: &Context<'_>, interval: &Interval) -> Assessment {
        let (samples, mut blocker) = match (self.observe)(context, interval, &self.settings) {
            Ok(samples) => (samples, None),
            Err(reason) => (Vec::new(), Some(reason)),
        };
        for MeanSample { rule, sides } in samples {
            if self.series.len() < COMBINED_METHODS_MAX || self.series.contains_key(&rule.name) {
                let entry = self.series.entry(rule.name.clone());
                let (stored_rule, series) =
                    entry.or_insert_with(|| (rule.clone(), Series::default()));
                series.record(context.clock.observed_intervals, &sides);
                *stored_rule = rule;
            }
        }

        let is_due = context.step.stage == Stage::Bake && context.is_step_time_elapsed();
        if blocker.is_none() && self.schedule == Schedule::AtEndOfBake && !is_due {
            blocker = Some(NoData::BakeInProgress);
        }

        let comparisons = match blocker {
            Some(_) => Vec::new(),
            None => self
                .series
                .values()
                .filter_map(|(rule, series)| series.compare(context, rule))
                .collect(),
        };
        self.assessor.assess(comparisons, blocker)
    }
}

impl Assessor {
    pub(super) fn new(signal: &'static str) -> Self {
        Self { signal }
    }

    /// Builds the signal's assessment from its most severe comparison.
    ///
    /// `blocker` is a reason to skip the signal. It's ignored if any comparison is inconclusive or
    /// worse.
    pub(super) fn assess(
        &self,
        mut comparisons: Vec<MeanComparison>,
        mut blocker: Option<NoData>,
    ) -> Assessment {
        comparisons.sort_by_key(|comparison| Reverse(comparison.classification));
        let has_enough_data = comparisons
            .iter()
            .any(|comparison| comparison.has_enough_data);
        if blocker.is_none() && !has_enough_data {
            blocker = Some(NoData::TooFewIntervals);
        }

        let mut assessment = match (comparisons.first(), blocker) {
            (Some(worst), _) if worst.classification > Classification::Skipped => {
                self.report(worst)
            }
            (_, Some(blocker)) => Assessment::new(Classification::Skipped, blocker),
            (worst, None) => Assessment {
                classification: worst.map_or(Classification::Pass, |worst| worst.classification),
                ..Assessment::default()
            },
        };

        // Omit per-method caveats. With 20 methods, a few always exceed the threshold by chance.
        let (methods, service_wide): (Vec<_>, Vec<_>) = comparisons
            .iter()
            .partition(|comparison| comparison.rule.scope == Scope::Method);
        if assessment.classification <= Classification::Skipped {
            for comparison in &service_wide {
                if let Some(caveat) = caveat_finding(comparison) {
                    assessment.add_finding(caveat);
                }
            }
        }
        if assessment.classification == Classification::Pass {
            assessment.findings.extend(rare_methods_finding(&methods));
        }

        let listed_comparisons = comparisons
            .iter()
            .enumerate()
            .filter(|(index, comparison)| {
                let is_among_worst = comparison.classification > Classification::Skipped
                    && *index < LISTED_METHODS_MAX;
                comparison.rule.scope != Scope::Method || is_among_worst
            });
        assessment.metrics = listed_comparisons
            .map(|(_, comparison)| comparison.metric.clone())
            .collect();
        assessment
    }

    fn report(&self, comparison: &MeanComparison) -> Assessment {
        let MeanComparison { rule, metric, .. } = comparison;
        let finding = Mean::ExceedsThreshold(rule.quantity.clone(), metric.clone());
        let mut assessment = Assessment::new(comparison.classification, finding);

        let signal = self.signal;
        assessment.add_finding(match &comparison.caveat {
            Some(caveat) => Mean::Caveat(caveat.clone()).into(),
            None if comparison.classification < Classification::WorseMean => {
                Finding::NotSignificant
            }
            None if rule.scope == Scope::Method => Finding::SuggestIgnore {
                signal,
                detail: Some(rule.name.clone()),
            },
            None => Finding::SuggestHigherThreshold { signal },
        });
        assessment
    }
}

/// Returns the caveat, if any, for a mean that passed or was skipped.
fn caveat_finding(comparison: &MeanComparison) -> Option<Mean> {
    let caveat = comparison.caveat.clone()?;
    let quantity = comparison.rule.quantity.clone();
    Some(if comparison.classification == Classification::Skipped {
        Mean::Skipped(quantity, caveat)
    } else if comparison.metric.exceeds_threshold {
        Mean::Tolerated(quantity, caveat)
    } else {
        Mean::Pass(quantity, caveat)
    })
}

/// Lists the methods that had too few requests to compare.
fn rare_methods_finding(methods: &[&MeanComparison]) -> Option<Finding> {
    let rare = methods
        .iter()
        .filter(|comparison| !comparison.has_enough_data);
    let names: Vec<_> = rare
        .map(|comparison| comparison.rule.name.clone())
        .collect();
    (!names.is_empty()).then(|| Mean::RareMethods(names).into())
}
