//! Release scenarios and their expected verdicts. `releases.rs` simulates the traffic.
//!
//! By default, each release has 3 instances, the service has received 20 req/s for ten minutes, and
//! the rollout uses the default plan.

pub(crate) mod bad;
pub(crate) mod healthy;
pub(crate) mod shared;

use std::f64::consts::TAU;

use rand::{Rng, RngExt as _};
use trimtab_proto::requests::Status;
use trimtab_registry::rollout::Plan;

use crate::findings::Expected;
use crate::run::{Moment, Summary};

/// Median latency of a normal request. The distribution is log-normal with a sigma of 0.5.
pub(crate) const MEDIAN_MS: f64 = 20.0;

/// A scenario: how the canary and control behave, and how the rollout should end.
pub(crate) struct Case {
    /// Identifies the case in test output.
    pub(crate) name: &'static str,
    pub(crate) verdict: Verdict,
    pub(crate) expected: Expected,
    /// An additional condition that the final summary must meet.
    pub(crate) extra_check: fn(&Summary) -> bool,
    /// Modifies each request, which starts out successful and with normal latency.
    pub(crate) change: fn(&mut Request),
    /// Picks a request's sticky bucket, if any, given [`Request::draw`] and a second random number.
    pub(crate) bucket: fn(f64, f64) -> Option<u16>,
    pub(crate) requests_per_second: fn(Moment) -> f64,
    pub(crate) instances: usize,
    pub(crate) seconds_before: u64,
    pub(crate) plan: fn(&mut Plan),
    /// Keeps simulating a completed rollout until this minute.
    pub(crate) monitored_until: f64,
}

/// A rollout's expected outcome.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Verdict {
    Shipped,
    /// Held at this percentage of traffic.
    Held(u32),
    /// Rolled back within this many minutes, taking the median across seeds.
    RolledBack(f64),
}

/// A simulated request and its response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub(crate) at: Moment,
    /// A random number from 0 to 1.
    pub(crate) draw: f64,
    pub(crate) is_canary: bool,
    /// The instance's index within its release.
    pub(crate) instance: usize,
    /// Number of requests that the instance has already served.
    pub(crate) earlier_requests: u64,
    /// The instance's load, in req/s.
    pub(crate) load: f64,
    /// The method number: 0 is `GET /m0`, and so on.
    pub(crate) method: u32,
    pub(crate) bucket: Option<u16>,
    /// The response status, or `None` if the response never completes.
    pub(crate) status: Option<Status>,
    /// Time until the response headers arrive. The body takes a further `body_ms`.
    pub(crate) ms: f64,
    pub(crate) body_ms: f64,
    pub(crate) bytes: u64,
}

pub(crate) const fn case(
    name: &'static str,
    verdict: Verdict,
    expected: Expected,
    change: fn(&mut Request),
) -> Case {
    Case {
        name,
        verdict,
        expected,
        extra_check: |_| true,
        change,
        bucket: |_, _| None,
        requests_per_second: |_| 20.0,
        instances: 3,
        seconds_before: 600,
        plan: |_| {},
        monitored_until: 0.0,
    }
}

/// Assigns `fraction` of requests to a single user in `bucket`, and the rest to random buckets.
pub(crate) fn with_user(bucket: u16, fraction: f64, draw: f64, other: f64) -> Option<u16> {
    Some(if draw < fraction {
        bucket
    } else {
        (other * 1e4) as u16
    })
}

impl Request {
    /// Sets the HTTP status if `condition` holds.
    pub(crate) fn respond_if(&mut self, condition: bool, status: u16) {
        if condition {
            self.status = Some(Status::http(status));
        }
    }

    /// Multiplies the latency by `factor` if `condition` holds.
    pub(crate) fn slow_if(&mut self, condition: bool, factor: f64) {
        if condition {
            self.ms *= factor;
        }
    }

    /// Assigns `fraction` of requests to method 1, and returns whether this is one of them.
    pub(crate) fn assign_rare_method(&mut self, fraction: f64) -> bool {
        self.method = u32::from(self.draw < fraction);
        self.method == 1
    }

    /// Returns a second random number that is effectively independent of `draw`.
    pub(crate) fn other_draw(&self) -> f64 {
        (self.draw * 1e6).fract()
    }
}

/// Samples the standard normal distribution using the Box-Muller transform.
pub(crate) fn normal(random: &mut impl Rng) -> f64 {
    let [a, b]: [f64; 2] = random.random();
    (-2.0 * (1.0 - a).ln()).sqrt() * (TAU * b).cos()
}
