//! Aggregates a release's instance metrics over the last few minutes of a step.

use std::collections::BTreeMap;

use trimtab_load::scrape::names::Metric;
use trimtab_load::summary::median;
use trimtab_registry::name::InstanceId;

use super::instance::{InstanceScrapes, IntervalScrapes};
use crate::finding::{MetricsGap, NoData, ScrapeFailure};
use crate::step::{INTERVALS_PER_MINUTE, LONG_WINDOW};

/// A JVM counts as warming up while its JIT compilation time exceeds this fraction of its CPU time.
const COMPILER_FRACTION_MAX: f64 = 0.1;

/// One release's instance metrics, and how reliable they are.
#[derive(Debug, Default)]
pub(crate) struct ReleaseMetrics {
    /// Number of scraped instances.
    pub(crate) instances: usize,
    /// Whether most scrapes failed, or any one instance is currently unreadable.
    is_unresponsive: bool,
    /// A representative scrape problem to report.
    pub(crate) problem: Option<ScrapeFailure>,
    /// Whether scrape problems are too widespread for the metrics to be used.
    pub(crate) is_unusable: bool,
    /// Totals across all instances for the whole window.
    pub(crate) window: Usage,
    /// Totals across all instances for the last interval.
    pub(crate) latest: Usage,
    /// Time covered by the window's scrapes, summed over all instances.
    pub(crate) seconds: f64,
    /// Median gauge values across instances.
    pub(crate) gauges: BTreeMap<Metric, GaugeTrend>,
    exports_request_counts: bool,
}

/// Requests served and counter increases over the same period.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    pub(crate) requests: f64,
    pub(crate) counters: BTreeMap<Metric, f64>,
}

/// A gauge's minimum during the window's first, second-to-last and last minute.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GaugeTrend {
    pub(crate) first_minute: f64,
    pub(crate) previous_minute: f64,
    pub(crate) last_minute: f64,
}

impl ReleaseMetrics {
    pub(super) fn new<'a>(
        instances: impl Iterator<Item = (&'a InstanceId, &'a InstanceScrapes)> + Clone,
        intervals: u32,
    ) -> ReleaseMetrics {
        let mut release = ReleaseMetrics::default();
        let mut succeeded = 0;
        let mut failed = 0;
        let mut multi_worker_instances = 0;
        for (id, instance) in instances.clone() {
            release.instances += 1;
            release.exports_request_counts |= instance.exports_request_counts();
            release.is_unresponsive |= instance.is_unreadable();
            if instance.has_multiple_workers() {
                multi_worker_instances += 1;
                release.problem = Some(ScrapeFailure::CountersReset(id.clone()));
                continue;
            }
            for (age, entry) in instance.window.last(intervals.min(LONG_WINDOW)).enumerate() {
                succeeded += entry.succeeded;
                failed += entry.failed;
                release.seconds += entry.seconds;
                release.window.add(entry);
                if age == 0 {
                    release.latest.add(entry);
                }
            }
        }

        let is_mostly_failing = failed > succeeded;
        let is_mostly_multi_worker = 2 * multi_worker_instances > release.instances;
        release.is_unresponsive |= is_mostly_failing;
        release.is_unusable = is_mostly_failing || succeeded == 0 || is_mostly_multi_worker;

        // Prefer to report an instance that is currently unreadable. Occasional errors are ignored
        // as long as most scrapes succeed and every instance is readable.
        let has_no_scrapes = succeeded == 0 && multi_worker_instances == 0;
        let failing_instance = instances
            .clone()
            .filter(|(_, instance)| instance.error.is_some())
            .max_by_key(|(_, instance)| instance.is_unreadable());
        if let Some((id, instance)) = failing_instance
            && let Some(error) = &instance.error
            && (release.is_unresponsive || has_no_scrapes)
        {
            release.problem = Some(ScrapeFailure::Unreadable(id.clone(), error.to_string()));
        }

        for metric in Metric::GAUGES {
            let instance_gauges: Vec<_> = instances
                .clone()
                .filter_map(|(_, instance)| summarize_gauge(instance, metric, intervals))
                .collect();
            if let Some(gauge) = median_gauge(&instance_gauges) {
                release.gauges.insert(metric, gauge);
            }
        }
        release
    }

    /// Returns whether the release is a JVM that is still JIT-compiling.
    pub(crate) fn is_compiling(&self) -> bool {
        let counters = &self.window.counters;
        let times = counters
            .get(&Metric::Compiler)
            .zip(counters.get(&Metric::Cpu));
        times.is_some_and(|(compiler, cpu)| *compiler > COMPILER_FRACTION_MAX * cpu)
    }

    /// Returns the scrape problem if this canary is unresponsive while its control isn't.
    pub(crate) fn unresponsive_reason(&self, control: &ReleaseMetrics) -> Option<NoData> {
        if !self.is_unresponsive || control.instances == 0 || control.is_unresponsive {
            return None;
        }

        self.problem.clone().map(NoData::Scrape)
    }

    /// Explains why instance metrics show no traffic for this canary and its control.
    pub(crate) fn gap(&self, control: &ReleaseMetrics) -> MetricsGap {
        match self.problem.as_ref().or(control.problem.as_ref()) {
            Some(problem) => MetricsGap::Scrape(problem.clone()),
            None if self.instances.min(control.instances) == 0 => MetricsGap::NotConfigured,
            None if control.exports_request_counts => MetricsGap::OnlyProbes,
            None => MetricsGap::NoRequestSeries,
        }
    }
}

impl Usage {
    /// Returns a counter's increase. A missing series counts as 0, since many exporters create
    /// series lazily.
    pub(crate) fn count(&self, metric: Metric) -> f64 {
        self.counters.get(&metric).copied().unwrap_or(0.0)
    }

    fn add(&mut self, entry: &IntervalScrapes) {
        self.requests += entry.requests;
        for (metric, value) in &entry.metrics {
            if metric.is_counter() {
                *self.counters.entry(*metric).or_default() += value;
            }
        }
    }
}

/// Returns the field-wise median, or `None` if `gauges` is empty.
fn median_gauge(gauges: &[GaugeTrend]) -> Option<GaugeTrend> {
    Some(GaugeTrend {
        first_minute: median(gauges.iter().map(|gauge| gauge.first_minute))?,
        previous_minute: median(gauges.iter().map(|gauge| gauge.previous_minute))?,
        last_minute: median(gauges.iter().map(|gauge| gauge.last_minute))?,
    })
}

/// Summarizes one instance's gauge, or returns `None` if there are too few samples.
///
/// Each value is the minimum over a minute, or over a fifth of the window if that is shorter.
fn summarize_gauge(
    instance: &InstanceScrapes,
    metric: Metric,
    intervals: u32,
) -> Option<GaugeTrend> {
    // Newest first.
    let entries = instance.window.last(intervals);
    let values: Vec<_> = entries
        .filter_map(|entry| entry.metrics.get(&metric).copied())
        .collect();
    let length = (values.len() / 5).clamp(1, INTERVALS_PER_MINUTE as usize);
    let minimum = |minute: &[f64]| minute.iter().copied().fold(f64::MAX, f64::min);
    Some(GaugeTrend {
        first_minute: values.windows(length).next_back().map(minimum)?,
        previous_minute: values.windows(length).nth(length).map(minimum)?,
        last_minute: values.windows(length).next().map(minimum)?,
    })
}
