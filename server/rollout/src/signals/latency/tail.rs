//! Compares tail latency using the histograms in load reports.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use trimtab_load::load::Load;
use trimtab_proto::latency::Latencies;

use crate::assessment::Context;
use crate::finding::{Caveat, Quantity};
use crate::sides::{Side, Sides};
use crate::signals::series::{MeanComparison, Measurements, Rule};
use crate::step::LONG_WINDOW;

#[derive(Debug, Default)]
pub(super) struct Tails {
    /// Accumulates intervals until both releases have a latency sample.
    pending: Sides<Load>,
    /// Recent observations and the intervals in which they completed, oldest first.
    window: VecDeque<(u32, Sides<Load>)>,
}

/// A latency percentile for both releases. To exclude the canary's slowest requests, give the
/// canary a lower value in `ranks`, such as 0.93 instead of 0.95.
struct Percentile<'a> {
    tails: &'a Tails,
    /// The current interval's number. Counting starts when this leader begins observing the step.
    now: u32,
    ranks: Sides<f64>,
}

impl Tails {
    pub(super) fn record(&mut self, now: u32, loads: Sides<&Load>) {
        self.pending = Sides::from_fn(|side| self.pending[side].merge(*loads[side]));
        if Side::BOTH
            .iter()
            .all(|side| self.pending[*side].latencies.requests() > 0)
        {
            self.window
                .push_back((now, std::mem::take(&mut self.pending)));
        }

        let excess = self.window.len().saturating_sub(LONG_WINDOW as usize);
        self.window.drain(..excess);
    }

    /// Compares p95 and p99.
    ///
    /// A different request mix or a single user can inflate a percentile, and histograms aren't
    /// broken down by either. `adjusted_means` supplies mean latencies without those effects, which
    /// are used to estimate how many of the canary's slowest requests to exclude.
    pub(super) fn compare(
        &self,
        context: &Context<'_>,
        rule: &Rule,
        adjusted_means: impl Fn() -> Option<Sides<f64>>,
    ) -> impl Iterator<Item = MeanComparison> {
        [("p95", 0.95), ("p99", 0.99)]
            .into_iter()
            .filter_map(move |(name, rank)| {
                let rule = Rule {
                    name: name.to_owned(),
                    quantity: Quantity::Percentile(name),
                    ..rule.clone()
                };
                self.compare_percentile(context, &rule, rank, &adjusted_means)
            })
    }

    /// Compares the percentile at `rank`, from 0 to 1. See [`Self::compare`].
    fn compare_percentile(
        &self,
        context: &Context<'_>,
        rule: &Rule,
        rank: f64,
        adjusted_means: &impl Fn() -> Option<Sides<f64>>,
    ) -> Option<MeanComparison> {
        let compare = |excluded_fraction: f64| {
            let now = context.clock.observed_intervals;
            let ranks = Sides::new(rank - excluded_fraction, rank);
            rule.compare(
                context,
                &Percentile {
                    tails: self,
                    now,
                    ranks,
                },
            )
        };

        let unadjusted = compare(0.0)?;
        if !unadjusted.metric.exceeds_threshold {
            return Some(unadjusted);
        }

        let raw_means = Sides::from_fn(|side| {
            let sum: Load = self.window.iter().map(|(_, loads)| &loads[side]).sum();
            sum.mean_latency().map(millis)
        });
        let raw_means = raw_means.both()?;
        let adjusted_means = adjusted_means()?;

        // Convert the latency that the request mix added into a fraction of slow requests.
        let added_latency =
            raw_means.canary - raw_means.control * adjusted_means.canary / adjusted_means.control;
        let excluded_fraction =
            (added_latency / (unadjusted.metric.threshold() - raw_means.control)).max(0.0);

        let mut adjusted = compare(excluded_fraction)?;
        if !adjusted.metric.exceeds_threshold {
            adjusted.caveat = Some(Caveat::RequestMix);
        }

        // Report the unadjusted percentile so that it matches the operator's dashboards.
        adjusted.metric = unadjusted.metric;
        Some(adjusted)
    }
}

impl Measurements for Percentile<'_> {
    fn values(&self, ages: Range<u32>) -> Option<Sides<f64>> {
        let value = |side| {
            let mut sum = Latencies::default();
            let window = self.tails.window.iter();
            for (_, loads) in
                window.filter(|(completed_at, _)| ages.contains(&(self.now - completed_at)))
            {
                sum.merge(&loads[side].latencies);
            }
            sum.quantile(self.ranks[side]).map(millis)
        };
        Sides::from_fn(value).both()
    }

    fn observation_count(&self) -> usize {
        self.tails.window.len()
    }

    /// Returns the fraction of requests above `threshold` in each observation. One observation has
    /// too few requests to compute a percentile from.
    fn observations(&self, threshold: f64) -> Vec<Sides<f64>> {
        let threshold = Duration::from_micros((threshold * 1e3) as u64);
        let slow_fraction = |load: &Load| {
            load.latencies.requests_at_or_above(threshold) as f64 / load.latencies.requests() as f64
        };
        let window = self.tails.window.iter();
        window
            .map(|(_, loads)| loads.as_ref().map(slow_fraction))
            .collect()
    }
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
