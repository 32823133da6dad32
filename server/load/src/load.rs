//! Request statistics for one group, as reported by callers.

use std::iter::Sum;
use std::time::Duration;

use trimtab_proto::latency::Latencies;
use trimtab_proto::requests::{Outcome, Status};
use trimtab_registry::name::GroupName;
use trimtab_registry::rejection::Invalid;

use crate::table::{Row, Sums, Table};

/// The window over which current traffic shares and error rates are measured.
pub const LOAD_WINDOW: Duration = Duration::from_secs(10);

/// Minimum total in-flight time needed to estimate latency. With this much data, the estimate is
/// accurate to about 50%.
const TIME_IN_FLIGHT_MIN: Duration = Duration::from_secs(4);

/// The group that requests were sent to, or `None` if no instance was available.
pub type TargetGroup = Option<GroupName>;

/// Traffic to one group during a period.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Load {
    /// Requests that completed during the period.
    pub requests: u64,
    /// Failed requests. Included in `requests`.
    pub errors: u64,
    /// Errors that may be routine for the service, such as NOT_FOUND from a gRPC client.
    pub ambiguous_errors: u64,
    /// Requests that received a client error, such as 404. Not included in `errors`.
    pub client_errors: u64,
    /// Requests that were redirected. Not included in `errors`.
    pub redirects: u64,
    /// Requests that the caller canceled before they had taken unusually long. Not included in
    /// `requests`.
    pub cancelled: u64,
    /// Completed or canceled requests that had a sticky routing bucket.
    pub sticky_requests: u64,
    /// Attempts that fell back to this group after trying another group. Not included in
    /// `requests`.
    pub fallback_requests: u64,
    /// Failed fallback attempts. Included in `fallback_requests`.
    pub fallback_errors: u64,
    /// Failed attempts that were retried.
    pub retried: u64,
    /// Requests that couldn't reach any of the group's instances. Not included in `requests`.
    pub unreachable: u64,
    /// Total time that requests spent in flight, estimated from one sample per report.
    pub time_in_flight: Duration,
    /// Total latency of successful requests.
    pub latency_total: Duration,
    /// Latency histogram of successful requests, if callers report one.
    pub latencies: Latencies,
    /// Time since the last request, if there was one.
    pub last_request_age: Option<Duration>,
}

impl Load {
    /// Creates the counts for requests that all completed with `status`.
    pub fn from_status(status: Status, requests: u64) -> Load {
        let count = |outcome| {
            if status.outcome() == outcome {
                requests
            } else {
                0
            }
        };
        Load {
            requests: requests - count(Outcome::Canceled),
            errors: count(Outcome::Failure),
            client_errors: count(Outcome::ClientError),
            redirects: count(Outcome::Redirect),
            cancelled: count(Outcome::Canceled),
            ..Load::default()
        }
    }

    /// Fills in the redirect, cancellation and sticky counts from the matching per-method table.
    pub fn with_counts_of(self, table: &Table) -> Load {
        let count = |is_counted: fn(&Row) -> bool| {
            table
                .rows()
                .filter(|row| is_counted(row))
                .sum::<Sums>()
                .requests
        };
        Load {
            redirects: count(|row| row.status.outcome() == Outcome::Redirect).min(self.requests),
            cancelled: count(|row| row.status == Status::CANCELED),
            sticky_requests: count(|row| row.set.is_some()),
            ..self
        }
    }

    /// Returns the number of successful requests.
    pub fn successes(&self) -> u64 {
        [self.errors, self.client_errors, self.redirects]
            .into_iter()
            .fold(self.requests, u64::saturating_sub)
    }

    /// Returns the number of non-sticky requests.
    ///
    /// Use this count to check whether a group receives its share. Sticky requests would skew the
    /// check, because they aren't routed independently of each other.
    pub fn independent_requests(&self) -> u64 {
        self.requests
            .saturating_add(self.cancelled)
            .saturating_sub(self.sticky_requests)
    }

    /// Returns the total of errors, client errors, redirects and unreachable requests.
    pub fn faults(&self) -> u64 {
        (self.requests - self.successes()).saturating_add(self.unreachable)
    }

    /// Returns whether there are any errors, client errors or redirects, even if `requests` is 0.
    pub fn has_faults(&self) -> bool {
        self.errors > 0 || self.client_faults() > 0
    }

    /// Returns the number of client errors and redirects.
    pub fn client_faults(&self) -> u64 {
        self.client_errors.saturating_add(self.redirects)
    }

    /// Returns whether latency was reported for most successful requests.
    pub fn is_timed(&self) -> bool {
        self.latencies.requests() > self.successes() / 2
    }

    /// Returns the mean reported latency, or `None` if none was reported.
    pub fn mean_latency(&self) -> Option<Duration> {
        let seconds = self.latency_total.as_secs_f64() / self.latencies.requests() as f64;
        Duration::try_from_secs_f64(seconds).ok()
    }

    /// Estimates mean latency using Little's law. This is a lower bound if no request has
    /// completed.
    pub fn time_in_flight_per_request(&self) -> Duration {
        self.time_in_flight / u32::try_from(self.requests.max(1)).unwrap_or(u32::MAX)
    }

    /// Returns [`Self::time_in_flight_per_request`] if latency isn't reported and there are enough
    /// in-flight samples to estimate it.
    pub fn latency_estimate(&self) -> Option<Duration> {
        let is_useful = !self.is_timed() && self.time_in_flight >= TIME_IN_FLIGHT_MIN;
        is_useful.then(|| self.time_in_flight_per_request())
    }

    /// Returns the saturating sum of `self` and `other`.
    pub fn merge(mut self, other: Load) -> Load {
        self.latencies.merge(&other.latencies);
        Load {
            latencies: self.latencies,
            requests: self.requests.saturating_add(other.requests),
            errors: self.errors.saturating_add(other.errors),
            ambiguous_errors: self.ambiguous_errors.saturating_add(other.ambiguous_errors),
            client_errors: self.client_errors.saturating_add(other.client_errors),
            redirects: self.redirects.saturating_add(other.redirects),
            cancelled: self.cancelled.saturating_add(other.cancelled),
            sticky_requests: self.sticky_requests.saturating_add(other.sticky_requests),
            fallback_requests: self
                .fallback_requests
                .saturating_add(other.fallback_requests),
            fallback_errors: self.fallback_errors.saturating_add(other.fallback_errors),
            retried: self.retried.saturating_add(other.retried),
            unreachable: self.unreachable.saturating_add(other.unreachable),
            time_in_flight: self.time_in_flight.saturating_add(other.time_in_flight),
            latency_total: self.latency_total.saturating_add(other.latency_total),
            last_request_age: match (self.last_request_age, other.last_request_age) {
                (Some(a), Some(b)) => Some(a.min(b)),
                (a, b) => a.or(b),
            },
        }
    }
}

/// Parses the group name in a load report. An empty name means that no instance was available.
///
/// # Errors
///
/// Returns an error if the name is invalid.
pub fn parse_target_group(group: &str) -> Result<TargetGroup, Invalid> {
    match group {
        "" => Ok(None),
        group => GroupName::parse(group).map(Some),
    }
}

impl<'a> Sum<&'a Load> for Load {
    fn sum<I: Iterator<Item = &'a Load>>(loads: I) -> Load {
        loads.copied().reduce(Load::merge).unwrap_or_default()
    }
}
