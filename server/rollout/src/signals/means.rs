//! A signal that compares some means, and the verdict that follows from them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use trimtab_load::methods::METHODS_MAX;

use super::Comparison;
use super::series::{Compared, Rule, Scope, Series};
use crate::assessment::{Assessment, Classification, Context, format_value};
use crate::interval::Interval;
use crate::settings::Settings;
use crate::sides::Sides;
use crate::statistics::tally::Breakdown;
use crate::step::Phase;

/// The most methods that a verdict names.
const METHODS_SHOWN: usize = 3;

/// The source of a signal: its means in one interval, or the reason why it cannot be judged.
pub(crate) type Observe = fn(&Context<'_>, &Interval, &Settings) -> Result<Vec<Observed>, String>;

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
            is_early.then(|| "it decides at the end of the bake".to_owned())
        });

        let compared = match obstacle {
            Some(_) => Vec::new(),
            None => self
                .series
                .values()
                .filter_map(|(rule, series)| series.compare(context, rule))
                .collect(),
        };
        self.verdict.judge(context, compared, obstacle)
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
        context: &Context<'_>,
        mut comparisons: Vec<Compared>,
        obstacle: Option<String>,
    ) -> Assessment {
        comparisons.sort_by_key(|compared| Reverse(compared.classification));
        let obstacle = obstacle.or_else(|| {
            let reason = "both releases need successful calls in 10 intervals of this step";
            (!comparisons.iter().any(|compared| compared.has_enough)).then(|| reason.to_owned())
        });

        let mut assessment = match (comparisons.first(), obstacle) {
            (Some(first), ..) if first.classification > Classification::NotJudged => {
                self.describe(context, first)
            }
            (_, Some(obstacle)) => Assessment::new(Classification::NotJudged, obstacle),
            (first, None) => Assessment::new(
                first.map_or(Classification::Passes, |first| first.classification),
                "",
            ),
        };

        // Single methods get no remarks. Among 20 methods, some are always beyond their threshold
        // by chance, and the remarks would only be noise.
        let (methods, others): (Vec<_>, Vec<_>) = comparisons
            .iter()
            .partition(|each| each.rule.scope == Scope::Method);
        if assessment.classification <= Classification::NotJudged {
            for compared in &others {
                if let Some(remark) = explain_remark(compared) {
                    assessment.remark(&remark);
                }
            }
        }
        if assessment.classification == Classification::Passes {
            assessment.remark(&rare_methods(&methods));
        }

        let shown = comparisons.iter().enumerate().filter(|(index, compared)| {
            compared.rule.scope != Scope::Method
                || compared.classification > Classification::NotJudged && *index < METHODS_SHOWN
        });
        assessment.metrics = shown.map(|(_, compared)| compared.metric.clone()).collect();
        assessment
    }

    fn describe(&self, context: &Context<'_>, compared: &Compared) -> Assessment {
        let Compared { rule, metric, .. } = compared;
        let [canary, control, threshold] = [metric.canary(), metric.control(), metric.threshold()]
            .map(|value| format_value(rule.unit, value));
        let message = format!(
            "the {} of {} is {canary}, and that of {} {control}. The threshold is {threshold}",
            rule.subject,
            context.name(),
            context.canary.control_names(),
        );
        let mut assessment = Assessment::new(compared.classification, message);

        let option = match rule.scope {
            Scope::Method => format!("--ignore '{}:{}'", self.signal, rule.name),
            _ => format!(
                "a higher --threshold for {0}, or with --ignore {0}",
                self.signal
            ),
        };
        assessment.remark(&match &compared.remark {
            Some(remark) => remark.clone(),
            None if compared.classification < Classification::WorseMean => {
                "more calls must show whether that is chance".to_owned()
            }
            None => format!("if that is intended, start the rollout with {option}"),
        });
        assessment
    }
}

/// A sentence about a mean that does not stop the step, if the mean has a remark.
fn explain_remark(compared: &Compared) -> Option<String> {
    let remark = compared.remark.as_ref()?;
    let result = if compared.classification == Classification::NotJudged {
        "is not judged, because"
    } else if compared.metric.is_beyond {
        "is beyond its threshold, but"
    } else {
        "passes, and"
    };
    Some(format!("the {} {result} {remark}", compared.rule.subject))
}

/// Names the methods that had too few calls. Empty without any.
fn rare_methods(methods: &[&Compared]) -> String {
    let mut rare = methods.iter().filter(|compared| !compared.has_enough);
    let names: Vec<&str> = rare
        .by_ref()
        .take(METHODS_SHOWN)
        .map(|compared| compared.rule.name.as_str())
        .collect();
    let named = names.join(", ");

    match rare.count() {
        _ if named.is_empty() => named,
        0 => format!("there were too few calls to judge {named}"),
        more => format!("there were too few calls to judge {named}, and {more} more"),
    }
}
