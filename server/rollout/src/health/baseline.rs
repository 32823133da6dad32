//! A service's error rate and latency before the rollout could affect them.

use std::collections::BTreeMap;

use prost::Message;
use trimtab_load::methods::METHODS_MAX;
use trimtab_load::rate::{Rate, significantly_exceeds};
use trimtab_load::summary::{Summary, median};
use trimtab_load::table::{Sums, Table};
use trimtab_load::threshold::Threshold;

use crate::settings::Settings;
use crate::statistics::tally::Tally;
use crate::step::{SETTLING, Stage};

/// Minimum number of requests for a baseline. They must also span [`SETTLING`] intervals, to
/// capture slow requests such as long polls.
pub(crate) const REQUESTS_MIN: f64 = 100.0;

/// Maximum number of methods in the request mix.
const MIX_METHODS_MAX: usize = 2 * METHODS_MAX;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Baseline {
    /// Error rate, from 0 to 1.
    #[prost(double, optional, tag = "1")]
    pub(super) error_rate: Option<f64>,
    /// The mean latency, in milliseconds.
    #[prost(double, optional, tag = "2")]
    pub(super) latency_ms: Option<f64>,
    /// Errors in the initial sample, which is the control's traffic early in the rollout.
    #[prost(message, required, tag = "3")]
    initial_failures: Tally,
    /// Per-method latency in the initial sample.
    #[prost(btree_map = "string, message", tag = "4")]
    initial_latencies: BTreeMap<String, Tally>,
    /// Intervals covered by the initial sample.
    #[prost(uint32, tag = "5")]
    initial_intervals: u32,
    /// Unsuccessful requests in the initial sample.
    #[prost(message, required, tag = "6")]
    initial_unsuccessful: Tally,
    /// Median error rate before the rollout.
    #[prost(double, tag = "7")]
    median_error_rate: f64,
    /// The number of requests that the median is based on.
    #[prost(uint64, tag = "8")]
    earlier_requests: u64,
    /// Whether the service was in an outage when the rollout started.
    #[prost(bool, tag = "9")]
    pub(super) is_from_outage: bool,
}

impl Baseline {
    /// Computes a baseline from the median of the pre-rollout `minutes`, given newest first.
    ///
    /// If the newest minute was worse than the median, that minute becomes the baseline. An ongoing
    /// outage then isn't blamed on the canary, so a fix can still ship.
    pub(super) fn from_history(
        minutes: &[Summary],
        interval_seconds: u32,
        error_threshold: Threshold,
    ) -> Self {
        let total: Summary = minutes.iter().copied().sum();
        let has_enough_traffic = total.failures.requests as f64 >= REQUESTS_MIN
            && total.seconds >= f64::from(SETTLING * interval_seconds);
        let newest = match minutes.first() {
            Some(newest) if has_enough_traffic => newest,
            _ => return Self::default(),
        };

        // At low traffic, most minutes have no errors and the median would be 0. Combine minutes
        // into periods of about `REQUESTS_MIN` requests first.
        let minutes_per_period =
            (REQUESTS_MIN * minutes.len() as f64 / total.failures.requests as f64).ceil();
        let periods = minutes
            .chunks(minutes_per_period as usize)
            .map(|period| period.iter().copied().sum::<Summary>());
        let median_error_rate = median(periods.map(|period| period.failures.fraction()));
        let newest_error_rate = Some(newest.failures.fraction());
        let tolerated_errors = error_threshold.above(median_error_rate.unwrap_or(0.0))
            * newest.failures.requests as f64;
        let is_outage = significantly_exceeds(newest.failures.faults as f64, tolerated_errors);

        let median_latency = median(minutes.iter().filter_map(Summary::mean_latency));
        let newest_latency = newest.mean_latency().unwrap_or(0.0);
        Self {
            error_rate: if is_outage {
                newest_error_rate
            } else {
                median_error_rate
            },
            median_error_rate: median_error_rate.unwrap_or(0.0),
            earlier_requests: total.failures.requests,
            is_from_outage: is_outage,
            latency_ms: median_latency.map(|seconds| 1e3 * seconds.max(newest_latency)),
            ..Self::default()
        }
    }

    /// Adds control traffic to the initial sample until the sample is large enough.
    ///
    /// The sample determines the request mix. It also supplies the error rate and latency if there
    /// was too little traffic before the rollout.
    pub(super) fn add_initial_requests(
        &mut self,
        intervals: u32,
        failures: Tally,
        unsuccessful: Tally,
        table: &Table,
    ) {
        if self.is_initial_sample_complete() {
            return;
        }

        self.initial_intervals += intervals;
        self.initial_failures += failures;
        self.initial_unsuccessful += unsuccessful;
        for (method, latency) in latencies(table) {
            if self.initial_latencies.len() < MIX_METHODS_MAX
                || self.initial_latencies.contains_key(method)
            {
                *self.initial_latencies.entry(method.to_owned()).or_default() += latency;
            }
        }

        if self.is_initial_sample_complete() {
            self.error_rate = self.error_rate.or(self.initial_failures.mean());
            self.latency_ms = self.latency_ms.or(self.initial_mean_latency());
        }
    }

    /// Lowers a baseline error rate that was recorded during an outage, once `recent_failures`
    /// show recovery. Returns whether the baseline changed.
    ///
    /// An overloaded service may only appear to recover: its errors stop while two releases share
    /// the traffic, then return at 100%. Until the canary has all traffic, the
    /// baseline therefore never drops below the pre-rollout median.
    pub(super) fn discard_outage(
        &mut self,
        recent_failures: Tally,
        threshold: Threshold,
        stage: Stage,
    ) -> bool {
        let Some((baseline, recent_rate)) = self.error_rate.zip(recent_failures.mean()) else {
            return false;
        };

        let rate_min = if stage == Stage::FullTraffic {
            0.0
        } else {
            self.median_error_rate
        };
        let tolerated_errors = threshold.above(recent_rate) * recent_failures.requests;
        let has_recovered = baseline > rate_min
            && significantly_exceeds(baseline * recent_failures.requests, tolerated_errors);
        if has_recovered {
            self.error_rate = Some(recent_rate.max(rate_min));
        }
        has_recovered
    }

    /// Returns the latency in `table`, normalized to the initial sample's request mix.
    ///
    /// This keeps extra traffic to a slow method from looking like a regression. The initial sample
    /// may have been slower than the baseline, for example because of a few long exports. In that
    /// case, the result is scaled down by the same factor.
    pub(super) fn weighted_latency(&self, table: &Table, settings: &Settings) -> Tally {
        let methods = latencies(table).filter(|(method, _)| !settings.ignores(method));
        // A bake that starts at a large share has no initial sample to normalize against.
        if self.initial_latencies.is_empty() {
            return methods.map(|(_, latency)| latency).sum();
        }

        let initial_ms = self.initial_mean_latency();
        let baseline =
            initial_ms.map(|initial_ms| initial_ms.min(self.latency_ms.unwrap_or(initial_ms)));
        // If a method normally takes twice the baseline latency, each request counts as two.
        let weighted = methods.filter_map(|(method, latency)| {
            let weight = self.initial_latencies.get(method)?.mean()? / baseline?;
            Some(Tally::new(latency.total, weight * latency.requests))
        });
        weighted.sum()
    }

    /// Returns the usual error rate before the rollout, which has no requests if it's unknown.
    pub(super) fn normal_error_rate(&self) -> Rate {
        (Tally::new(self.median_error_rate, 1.0) * self.earlier_requests as f64).to_rate()
    }

    /// Returns the service's normal rate of redirects and client errors.
    pub(super) fn client_fault_rate(&self) -> f64 {
        let unsuccessful_rate = self.initial_unsuccessful.mean().unwrap_or(0.0);
        let error_rate = self.initial_failures.mean().unwrap_or(0.0);
        (unsuccessful_rate - error_rate).max(0.0)
    }

    fn is_initial_sample_complete(&self) -> bool {
        self.initial_intervals >= SETTLING && self.initial_failures.requests >= REQUESTS_MIN
    }

    fn initial_mean_latency(&self) -> Option<f64> {
        self.initial_latencies
            .values()
            .copied()
            .sum::<Tally>()
            .mean()
    }
}

/// Returns the latency of successful requests in milliseconds, for each method that reports it.
fn latencies(table: &Table) -> impl Iterator<Item = (&str, Tally)> {
    table.methods().filter_map(|(method, rows)| {
        let sums: Sums = rows.iter().filter(|row| row.is_success()).sum();
        let latency = Tally::new(sums.micros as f64 / 1e3, sums.requests as f64);
        (sums.micros > 0).then_some((&**method, latency))
    })
}
