//! A signal that compares some means, and the verdict that follows from them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use trimtab_load::methods::METHODS_MAX;

use super::Comparison;
use super::series::{Compared, Rule, Scope, Series};
use crate::assessment::{Assessment, Classification, Context};
use crate::finding::{Finding, Mean, NoData};
use crate::interval::Interval;
use crate::settings::Settings;
use crate::sides::Sides;
use crate::statistics::tally::Breakdown;
use crate::step::Phase;

/// The most methods that a verdict names.
const METHODS_SHOWN: usize = 3;

/// The source of a signal: its means in one interval, or the reason why it cannot be judged.
pub(crate) type Observe = fn(&Context<'_>, &Interval, &Settings) -> Result<Vec<Observed>, NoData>;

/// When a signal counts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Decides {
    Always,
    /// The signal is judged only at the end of the bake. With a small share, the idle work of a
    /// process makes each call look costly. And a young process needs some minutes to fill its
    /// caches and pools.
    AtEndOfBake,
}

/// One mean in one interval.
pub(crate) struct Observed {
    pub(super) rule: Rule,
    pub(super) sides: Sides<Breakdown>,
}

#[derive(Debug)]
pub(super) struct Means {
    observe: Observe,
    decides: Decides,
    settings: Settings,
    series: BTreeMap<String, (Rule, Series)>,
    verdict: Verdict,
}

/// Turns the results of several means into the answer of their signal.
#[derive(Debug)]
pub(super) struct Verdict {
    signal: &'static str,
}

impl Means {
    pub(super) fn new(
        signal: &'static str,
        (observe, decides): (Observe, Decides),
        settings: Settings,
    ) -> Self {
        Self {
            observe,
            decides,
            settings,
            series: BTreeMap::new(),
            verdict: Verdict::new(signal),
        }
    }
}

impl Comparison for Means {
    fn begin_step(&mut self) {
        self.series.clear();
    }

    fn add(&mut self, context: &Context<'_>, interval: &Interval) -> Assessment {
        let observed = (self.observe)(context, interval, &self.settings);
        let obstacle = observed.as_ref().err().cloned();
        for Observed { rule, sides } in observed.into_iter().flatten() {
            if self.series.len() < 5 * METHODS_MAX || self.series.contains_key(&rule.name) {
                let entry = self.series.entry(rule.name.clone());
                let (known, series) = entry.or_insert_with(|| (rule.clone(), Series::default()));
                series.add(context.clock.seen, &sides);
                *known = rule;
            }
        }

        let is_due = context.step.phase == Phase::Bake && context.is_time_over();
        let obstacle = obstacle.or_else(|| {
            let is_early = self.decides == Decides::AtEndOfBake && !is_due;
            is_early.then_some(NoData::BakeNotOver)
        });

        let compared = match obstacle {
            Some(_) => Vec::new(),
            None => self
                .series
                .values()
                .filter_map(|(rule, series)| series.compare(context, rule))
                .collect(),
        };
        self.verdict.judge(compared, obstacle)
    }
}

impl Verdict {
    pub(super) fn new(signal: &'static str) -> Self {
        Self { signal }
    }

    /// Returns the answer of the signal, which follows from its most urgent comparison. `obstacle`
    /// is the reason why the signal is not judged, if there is one. A comparison that objects to
    /// the step takes precedence over the obstacle.
    pub(super) fn judge(
        &self,
        mut comparisons: Vec<Compared>,
        obstacle: Option<NoData>,
    ) -> Assessment {
        comparisons.sort_by_key(|compared| Reverse(compared.classification));
        let obstacle = obstacle.or_else(|| {
            (!comparisons.iter().any(|compared| compared.has_enough))
                .then_some(NoData::TooFewIntervals)
        });

        let mut assessment = match (comparisons.first(), obstacle) {
            (Some(first), ..) if first.classification > Classification::NotJudged => {
                self.report(first)
            }
            (_, Some(obstacle)) => Assessment::new(Classification::NotJudged, obstacle),
            (first, None) => Assessment {
                classification: first.map_or(Classification::Passes, |first| first.classification),
                ..Assessment::default()
            },
        };

        // Single methods get no remarks. Among 20 methods, some are always beyond their threshold
        // by chance, and the remarks would only be noise.
        let (methods, others): (Vec<_>, Vec<_>) = comparisons
            .iter()
            .partition(|each| each.rule.scope == Scope::Method);
        if assessment.classification <= Classification::NotJudged {
            for compared in &others {
                if let Some(remark) = explain_remark(compared) {
                    assessment.add(remark);
                }
            }
        }
        if assessment.classification == Classification::Passes {
            assessment.findings.extend(rare_methods(&methods));
        }

        let shown = comparisons.iter().enumerate().filter(|(index, compared)| {
            compared.rule.scope != Scope::Method
                || compared.classification > Classification::NotJudged && *index < METHODS_SHOWN
        });
        assessment.metrics = shown.map(|(_, compared)| compared.metric.clone()).collect();
        assessment
    }

    fn report(&self, compared: &Compared) -> Assessment {
        let Compared { rule, metric, .. } = compared;
        let beyond = Mean::Beyond(rule.quantity.clone(), metric.clone());
        let mut assessment = Assessment::new(compared.classification, beyond);

        let signal = self.signal;
        assessment.add(match &compared.remark {
            Some(caveat) => Mean::Caveat(caveat.clone()).into(),
            None if compared.classification < Classification::WorseMean => Finding::NotSignificant,
            None if rule.scope == Scope::Method => Finding::CanIgnore {
                signal,
                detail: Some(rule.name.clone()),
            },
            None => Finding::CanRaiseThreshold { signal },
        });
        assessment
    }
}

/// The caveat on a mean that doesn't stop the step, if there is one.
fn explain_remark(compared: &Compared) -> Option<Mean> {
    let caveat = compared.remark.clone()?;
    let quantity = compared.rule.quantity.clone();
    Some(if compared.classification == Classification::NotJudged {
        Mean::Skipped(quantity, caveat)
    } else if compared.metric.exceeds_threshold {
        Mean::Excused(quantity, caveat)
    } else {
        Mean::Passes(quantity, caveat)
    })
}

/// The methods that had too few requests to compare.
fn rare_methods(methods: &[&Compared]) -> Option<Finding> {
    let rare = methods.iter().filter(|compared| !compared.has_enough);
    let names: Vec<_> = rare.map(|compared| compared.rule.name.clone()).collect();
    (!names.is_empty()).then(|| Mean::RareMethods(names).into())
}
