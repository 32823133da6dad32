//! Service-wide error rate and mean latency over a period.

use std::iter::Sum;
use std::time::Duration;

use crate::rate::Rate;

/// The statistics used to compare a service with its own past.
#[derive(Clone, Copy, Debug, Default)]
pub struct Summary {
    /// Length of the period, or 0 if unknown.
    pub seconds: f64,
    /// Request and error counts.
    pub failures: Rate,
    /// Number of client errors and redirects.
    pub client_faults: u64,
    /// Number of requests whose latency is included in `latency_seconds`.
    timed_requests: f64,
    latency_seconds: f64,
}

impl Summary {
    pub(crate) fn new(
        failures: Rate,
        client_faults: u64,
        mean_latency: Option<Duration>,
    ) -> Summary {
        let timed_requests = mean_latency.map_or(0.0, |_| failures.requests as f64);
        Summary {
            seconds: 0.0,
            failures,
            client_faults,
            timed_requests,
            latency_seconds: mean_latency.unwrap_or_default().as_secs_f64() * timed_requests,
        }
    }

    /// Returns the mean latency in seconds, or `None` if callers don't report latency.
    pub fn mean_latency(&self) -> Option<f64> {
        (self.timed_requests > 0.0).then(|| self.latency_seconds / self.timed_requests)
    }

    pub(crate) fn merge(self, other: Summary) -> Summary {
        Summary {
            seconds: self.seconds + other.seconds,
            failures: self.failures.merge(other.failures),
            client_faults: self.client_faults.saturating_add(other.client_faults),
            timed_requests: self.timed_requests + other.timed_requests,
            latency_seconds: self.latency_seconds + other.latency_seconds,
        }
    }
}

impl Sum for Summary {
    fn sum<I: Iterator<Item = Summary>>(summaries: I) -> Summary {
        summaries.fold(Summary::default(), Summary::merge)
    }
}

/// Returns the median (the upper one for an even count), or `None` if `values` is empty.
pub fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}
