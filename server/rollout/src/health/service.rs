//! Compares the whole service with its baseline, which is the `service` signal.
//!
//! This is what makes a climbing, baking or monitoring rollout step back.

use trimtab_load::rate::{FAILURES_MIN, LATENCY_ALARM_THRESHOLD, significantly_exceeds};
use trimtab_load::threshold::Threshold;
use trimtab_proto::v1::{Metric, MetricUnit};
use trimtab_registry::rollout::Cause;

use super::window::{ErrorsAndLatency, INTERVALS_PER_QUARTER};
use super::{Health, OUTAGE_MARGIN, REQUESTS_MIN, SERVICE_ERROR_THRESHOLD};
use crate::assessment::{Assessment, Classification, Context, metric};
use crate::finding::{Finding, NoData, Service};
use crate::sides::Sides;
use crate::statistics::tally::Tally;
use crate::step::{INTERVALS_PER_MINUTE, SETTLING, Stage};

/// Minimum share, in basis points, that a shipped release keeps in an early step back.
const EARLY_STEP_BACK_SHARE_MIN: u32 = 7_500;

/// An error rate that is an outage whatever the baseline would have been.
const OUTAGE_RATE_WITHOUT_BASELINE: f64 = 0.5;

impl Health {
    /// Evaluates the `service` signal.
    pub(crate) fn assess(&self, context: &Context<'_>) -> Assessment {
        let recent = self.assess_recent(context);
        if recent.classification <= Classification::Skipped
            && let Some(suspicion) = self.report_faulty_instance(context)
        {
            return Assessment {
                metrics: recent.metrics,
                ..suspicion
            };
        }
        if recent.classification == Classification::Pass && context.is_step_time_elapsed() {
            return self.assess_bake(context).unwrap_or(recent);
        }
        recent
    }

    /// Keeps a release at 100% from passing while callers are routing around one of its instances.
    ///
    /// The count signals do this at lower shares. Once a release has shipped, it's left to alarms.
    fn report_faulty_instance(&self, context: &Context<'_>) -> Option<Assessment> {
        if context.step.stage != Stage::FullTraffic || context.rollout.has_shipped {
            return None;
        }

        let detectors = [
            (&self.outliers.canary, &self.settings.failures),
            (&self.rejecting_instances, &self.settings.successes),
        ];
        detectors.into_iter().find_map(|(outliers, settings)| {
            let (id, _) = outliers.first().filter(|_| !settings.is_ignored)?;
            let finding = outliers.finding(context)?;
            let mut assessment = Assessment::new(Classification::Suspected, finding);
            assessment.add_finding(Finding::SuggestDrain(id.clone()));
            Some(assessment)
        })
    }

    /// Keeps a bake from passing while any value exceeds its threshold, even if not significantly.
    fn assess_bake(&self, context: &Context<'_>) -> Option<Assessment> {
        let mut values = self.sum_last(INTERVALS_PER_MINUTE);
        if context.step.relies_on_baseline {
            // This bake isn't compared with a control, so no other check covers errors over the
            // whole bake. Use the whole bake's error rate if it's higher than the last minute's.
            // Latency always uses the last minute, to allow for warm-up.
            if self.state.step_failures.mean() > values.failures.mean() {
                values.failures = self.state.step_failures;
            }
        } else if context.step.stage != Stage::Bake {
            return None;
        }

        let metrics = self.compare_with_baseline(values);
        let finding = Service::WorseThanBaseline {
            share: context.step.share,
            metric: metrics
                .iter()
                .find(|metric| metric.exceeds_threshold)?
                .clone(),
        };
        Some(Assessment {
            metrics,
            ..Assessment::new(Classification::Inconclusive, finding)
        })
    }

    /// Looks for a significant difference from the baseline.
    pub(super) fn assess_recent(&self, context: &Context<'_>) -> Assessment {
        if context.rollout.overruled.contains(&Cause::ServiceWorse) {
            return Assessment::new(Classification::Skipped, Service::Overruled);
        }

        let sustained_excess = self
            .find_failing_canary(context)
            .map(Service::OnlyCanaryFails)
            .or_else(|| self.find_sustained_excess(context))
            .or_else(|| self.find_outage(context));
        let recent_excess = || {
            self.find_excess(context, INTERVALS_PER_QUARTER, INTERVALS_PER_QUARTER)
                .or_else(|| self.find_excess(context, INTERVALS_PER_MINUTE, INTERVALS_PER_MINUTE))
                .or_else(|| self.earlier_canary_problem())
        };

        let assessment = if let Some(sustained_excess) = sustained_excess {
            Assessment::new(Classification::ServiceWorse, sustained_excess)
        } else if let Some(excess) = recent_excess() {
            Assessment::new(Classification::ServiceUnstable, excess)
        } else if self.has_baseline() {
            Assessment::default()
        } else {
            let needed = REQUESTS_MIN;
            Assessment::new(Classification::Skipped, NoData::NoBaseline { needed })
        };
        Assessment {
            metrics: self.compare_with_baseline(self.sum_last(INTERVALS_PER_MINUTE)),
            ..assessment
        }
    }

    /// Detects an outage while there is no control to compare with under similar load.
    ///
    /// A quarter of a minute is enough, unless stepping back would move a lot of traffic to a
    /// control that has been idle.
    fn find_outage(&self, context: &Context<'_>) -> Option<Service> {
        if context.step.stage != Stage::FullTraffic && !context.step.relies_on_baseline {
            return None;
        }

        let threshold = self.failure_threshold()?;
        let limit = match self.state.baseline.error_rate {
            Some(baseline) => threshold.above(baseline) + OUTAGE_MARGIN,
            None => OUTAGE_RATE_WITHOUT_BASELINE,
        };
        let rollout = context.rollout;
        let is_large_move = rollout.has_all_traffic()
            && rollout
                .step_back_target()
                .map(|step| rollout.plan.share(step))
                < Some(EARLY_STEP_BACK_SHARE_MIN);
        let count = if is_large_move {
            INTERVALS_PER_MINUTE
        } else {
            INTERVALS_PER_QUARTER
        };

        let mut periods = self.window.last(count);
        let is_sustained = periods.len() == count as usize
            && periods.all(|period| period.service.failures.mean() > Some(limit));
        if !is_sustained {
            return None;
        }

        // At low traffic, look further back for enough errors.
        let failures = (count..=SETTLING)
            .map(|count| self.sum_last(count).failures)
            .find(|failures| failures.total >= FAILURES_MIN as f64)?;
        (failures.mean()? > limit).then_some(Service::Outage {
            share: context.step.share,
            failures,
        })
    }

    /// Finds a metric that exceeds its threshold in every part of a window.
    fn find_sustained_excess(&self, context: &Context<'_>) -> Option<Service> {
        let mut windows = vec![(4, INTERVALS_PER_QUARTER), (3, INTERVALS_PER_MINUTE)];

        // A low-traffic service needs the whole step for its errors to become significant. Up to
        // the bake, the `error-rate` signal accumulates them instead.
        let third = self.window.iter().len() as u32 / 3;
        if context.step.stage > Stage::Bake && third > INTERVALS_PER_MINUTE {
            windows.push((3, third));
        }

        windows
            .into_iter()
            .filter(|(parts, length)| self.has_intervals(parts * length))
            .find_map(|(parts, length)| self.find_excess(context, parts * length, length))
    }

    /// Finds a metric that exceeds its threshold over the last `count` intervals, both overall and
    /// in every chunk of `chunk_length` intervals.
    fn find_excess(&self, context: &Context<'_>, count: u32, chunk_length: u32) -> Option<Service> {
        let periods: Vec<_> = self
            .window
            .last(count)
            .map(|period| period.service)
            .collect();
        let chunks: Vec<_> = periods
            .chunks(chunk_length as usize)
            .map(|chunk| self.compare_with_baseline(ErrorsAndLatency::sum(chunk.iter().copied())))
            .collect();

        let totals = self.sum_last(count);
        for (index, metric) in self.compare_with_baseline(totals).into_iter().enumerate() {
            // Only the error rate has a significance test.
            let is_significant = metric.unit() != MetricUnit::Ratio
                || significantly_exceeds(
                    totals.failures.total,
                    metric.threshold() * totals.failures.requests,
                );
            // Every comparison returns the same metrics in the same order.
            let is_sustained = chunks.iter().all(|chunk| chunk[index].exceeds_threshold);

            if metric.exceeds_threshold && is_significant && is_sustained {
                return Some(Service::WorseThanBaseline {
                    share: context.step.share,
                    metric,
                });
            }
        }
        None
    }

    pub(super) fn exceeds_baseline_threshold(&self, values: ErrorsAndLatency) -> bool {
        self.compare_with_baseline(values)
            .iter()
            .any(|metric| metric.exceeds_threshold)
    }

    /// Compares `values` with the baseline. In the returned metrics, the `control` field holds the
    /// baseline value.
    fn compare_with_baseline(&self, values: ErrorsAndLatency) -> Vec<Metric> {
        let baseline = &self.state.baseline;
        let compare = |name: &str,
                       unit,
                       tally: Tally,
                       baseline: Option<f64>,
                       threshold: Option<Threshold>| {
            let limit = threshold?.above(baseline?);
            Some(metric(
                name,
                unit,
                Sides::new(tally.mean(), baseline),
                Some(limit),
            ))
        };

        let failures = compare(
            "error rate",
            MetricUnit::Ratio,
            values.failures,
            baseline.error_rate,
            self.failure_threshold(),
        );
        let latency = compare(
            "mean latency",
            MetricUnit::Milliseconds,
            values.latency,
            baseline.latency_ms,
            self.latency_threshold(),
        );
        failures.into_iter().chain(latency).collect()
    }

    pub(super) fn failure_threshold(&self) -> Option<Threshold> {
        let settings = &self.settings.failures;
        (!settings.is_ignored).then(|| SERVICE_ERROR_THRESHOLD.at_least(settings.threshold))
    }

    pub(super) fn latency_threshold(&self) -> Option<Threshold> {
        let settings = &self.settings.latency;
        (!settings.is_ignored).then(|| LATENCY_ALARM_THRESHOLD.at_least(settings.threshold))
    }
}
