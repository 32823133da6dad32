//! The calls to one group in a period, as callers reported them.

use std::iter::Sum;
use std::time::Duration;

use trimtab_proto::latency::Latencies;
use trimtab_proto::requests::{Outcome, Status};
use trimtab_registry::name::GroupName;
use trimtab_registry::rejection::Invalid;

use crate::table::{Row, Sums, Table};

/// The time over which shares and error rates are measured.
pub const LOAD_WINDOW: Duration = Duration::from_secs(10);

/// An estimate of the latency needs this much time in flight. Its error is then about a half.
const TIME_IN_FLIGHT_MIN: Duration = Duration::from_secs(4);

/// The called group; `None` if the calls found no instance.
pub type TargetGroup = Option<GroupName>;

/// Calls to one group, as callers reported them.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Load {
    /// Calls that ended within the period.
    pub requests: u64,
    /// The calls in `requests` that failed.
    pub errors: u64,
    /// The failed calls that may be normal for the service, such as NOT_FOUND from a gRPC client.
    pub ambiguous_errors: u64,
    /// The calls with a response that blames the request. They are not in `errors`.
    pub client_errors: u64,
    /// The calls with a redirect. They are not in `errors`.
    pub redirects: u64,
    /// Calls that their callers gave up after a usual wait. They are not in `requests`.
    pub cancelled: u64,
    /// Those of `requests` and `cancelled` that had a bucket.
    pub sticky_requests: u64,
    /// Attempts after an attempt in another group. They are not in `requests`.
    pub fallback_requests: u64,
    /// The attempts in `fallback_requests` that failed.
    pub fallback_errors: u64,
    /// The failed attempts that did not end their request.
    pub retried: u64,
    /// Calls that could use no instance of the group. They are not in `requests`.
    pub unreachable: u64,
    /// Sum of the time that calls were in flight, estimated from one sample in each report.
    pub time_in_flight: Duration,
    /// Sum of the latencies of the successful calls.
    pub latency_total: Duration,
    /// A histogram of the latencies of the successful calls, if callers report them.
    pub latencies: Latencies,
    /// Time since the last call; `None` without any.
    pub last_request_age: Option<Duration>,
}

impl Load {
    /// Creates the counts of calls with one status.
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

    /// Sets the counts that only the table of the same calls has.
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

    /// The number of calls that succeeded.
    pub fn successes(&self) -> u64 {
        [self.errors, self.client_errors, self.redirects]
            .into_iter()
            .fold(self.requests, u64::saturating_sub)
    }

    /// The calls that chose their group one by one. Only these show whether it gets its share.
    pub fn independent_requests(&self) -> u64 {
        self.requests
            .saturating_add(self.cancelled)
            .saturating_sub(self.sticky_requests)
    }

    /// The number of calls that failed, were unreachable, or had a client error or a redirect.
    pub fn faults(&self) -> u64 {
        (self.requests - self.successes()).saturating_add(self.unreachable)
    }

    /// The number of calls with a client error or a redirect.
    pub fn client_faults(&self) -> u64 {
        self.client_errors.saturating_add(self.redirects)
    }

    /// Whether most successful calls have a reported latency.
    pub fn is_timed(&self) -> bool {
        self.latencies.requests() > self.successes() / 2
    }

    /// The mean of the reported latencies. `None` without any.
    pub fn mean_latency(&self) -> Option<Duration> {
        let seconds = self.latency_total.as_secs_f64() / self.latencies.requests() as f64;
        Duration::try_from_secs_f64(seconds).ok()
    }

    /// The mean latency by Little's law. If no call has ended, it is a lower bound.
    pub fn time_in_flight_per_request(&self) -> Duration {
        self.time_in_flight / u32::try_from(self.requests.max(1)).unwrap_or(u32::MAX)
    }

    /// [`Self::time_in_flight_per_request`], unless it is not needed or its samples are too few.
    pub fn latency_estimate(&self) -> Option<Duration> {
        let is_useful = !self.is_timed() && self.time_in_flight >= TIME_IN_FLIGHT_MIN;
        is_useful.then(|| self.time_in_flight_per_request())
    }

    /// The sum of both.
    pub fn merge(mut self, other: Load) -> Load {
        self.latencies.add(&other.latencies);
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

/// The group that a load report is about.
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
