//! The failures and the mean latency of a whole service in a period.

use std::iter::Sum;
use std::time::Duration;

use crate::rate::Rate;

/// The values by which a service is compared with itself at another time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Summary {
    /// The length of the period, if it is known.
    pub seconds: f64,
    /// The calls, and the failed ones.
    pub failures: Rate,
    /// The calls with a client error or a redirect.
    pub client_faults: u64,
    timed_requests: f64,
    latency_seconds: f64,
}

impl Summary {
    /// Creates the summary of some calls.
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

    /// The mean latency, in seconds. `None` if callers report no latency.
    pub fn mean_latency(&self) -> Option<f64> {
        (self.timed_requests > 0.0).then(|| self.latency_seconds / self.timed_requests)
    }

    /// The sum of both.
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
    fn sum<I: Iterator<Item = Summary>>(all: I) -> Summary {
        all.fold(Summary::default(), Summary::merge)
    }
}

/// The middle value, or the higher one of two. `None` without any.
pub fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}
