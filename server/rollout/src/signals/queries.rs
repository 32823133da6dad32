//! The `queries` signal, which compares custom PromQL results, one observation per query window.
//!
//! Values are compared at the end of the bake, because rare events are only comparable at equal
//! shares. A query error blocks earlier steps too, so that mistakes surface at a low share.

use std::collections::BTreeMap;

use trimtab_proto::v1::MetricUnit;

use super::Comparison;
use super::means::{MeanSample, Means, Schedule};
use super::series::Rule;
use crate::assessment::{Assessment, Classification, Context};
use crate::finding::{NoData, Quantity, QueryError};
use crate::interval::Interval;
use crate::settings::Settings;
use crate::statistics::tally::Tally;
use crate::step::{OBSERVATIONS_MIN, Stage};

#[derive(Debug)]
pub(super) struct Queries {
    means: Means,
    /// Results so far, by query name.
    summaries: BTreeMap<String, QuerySummary>,
}

/// Summary of one query's results in this step.
#[derive(Clone, Debug, Default)]
struct QuerySummary {
    windows_with_data: usize,
    /// Whether any window could have shown a regression. This stays `false` if a must-not-fall
    /// query is always 0 for the control, as happens with a misspelled metric.
    can_be_worse: bool,
    /// The last window's error, if it returned no data.
    last_error: Option<QueryError>,
}

impl Queries {
    pub(super) fn new(signal: &'static str, settings: Settings) -> Self {
        Self {
            means: Means::new(signal, observe, Schedule::AtEndOfBake, settings),
            summaries: BTreeMap::new(),
        }
    }

    /// Returns the query problem that is blocking the step, if any.
    fn blocker(&self, context: &Context<'_>, name: &str) -> Option<QueryError> {
        let QuerySummary {
            windows_with_data,
            can_be_worse,
            last_error,
        } = self.summaries.get(name).cloned().unwrap_or_default();

        let is_bake = context.step.stage == Stage::Bake;
        match last_error {
            Some(QueryError::Undefined | QueryError::Failed(_)) => last_error,
            Some(_) if is_bake => last_error,
            _ if is_bake
                && context.is_step_time_elapsed()
                && windows_with_data < OBSERVATIONS_MIN =>
            {
                Some(QueryError::TooFewWindows(windows_with_data))
            }
            _ if is_bake && windows_with_data > 0 && !can_be_worse => Some(QueryError::CannotFall),
            _ => None,
        }
    }
}

impl Comparison for Queries {
    fn start_step(&mut self) {
        self.means.start_step();
        self.summaries.clear();
    }

    fn record(&mut self, context: &Context<'_>, interval: &Interval) -> Assessment {
        for result in &interval.query_results {
            let summary = self.summaries.entry(result.name.clone()).or_default();
            summary.windows_with_data += usize::from(result.values.is_ok());
            summary.can_be_worse |= result
                .values
                .as_ref()
                .is_ok_and(|values| !result.must_not_fall || values.control > 0.0);
            summary.last_error = result.values.as_ref().err().cloned();
        }

        let mut assessment = self.means.record(context, interval);
        let mut names = context.rollout.plan.queries.iter();
        let blocker = names.find_map(|name| Some((name, self.blocker(context, name)?)));
        if let Some((name, blocker)) = blocker
            && assessment.classification < Classification::WorseMean
        {
            assessment.classification = Classification::Inconclusive;
            assessment.findings = vec![NoData::Query(name.clone(), blocker).into()];
        }
        assessment
    }
}

fn observe(
    _: &Context<'_>,
    interval: &Interval,
    settings: &Settings,
) -> Result<Vec<MeanSample>, NoData> {
    let samples = interval.query_results.iter().filter_map(|result| {
        let name = &result.name;
        let values = result.values.as_ref().ok()?;
        let quantity = Quantity::Query(name.clone());
        let rule = Rule {
            must_not_fall: result.must_not_fall,
            ..Rule::new(name, quantity, MetricUnit::Unspecified, settings.threshold)
        };
        let sides = values.map(|value| Tally::new(value, 1.0).into());
        Some(MeanSample { rule, sides })
    });
    Ok(samples.collect())
}
