//! Bad and healthy releases, each with the verdict that it must get. `releases.rs` simulates their
//! calls.
//!
//! Unless a case says otherwise, each release has 3 instances, the service has had 20 calls a
//! second for ten minutes, and the rollout has the default plan.

pub(crate) mod bad;
pub(crate) mod healthy;
pub(crate) mod shared;

use std::f64::consts::TAU;

use rand::{Rng, RngExt as _};
use trimtab_proto::requests::Status;
use trimtab_registry::rollout::Plan;

use crate::findings::Expected;
use crate::run::{Moment, Summary};

/// The median of the usual latency, in milliseconds. It is log-normal, with a sigma of 0.5.
pub(crate) const MEDIAN_MS: f64 = 20.0;

/// A release, its control, and their calls.
pub(crate) struct Case {
    /// Its name in the message of a failed test.
    pub(crate) name: &'static str,
    pub(crate) verdict: Verdict,
    pub(crate) expected: Expected,
    /// What else must be true at the end.
    pub(crate) extra_check: fn(&Summary) -> bool,
    /// Changes a call, which at first is a usual and successful one.
    pub(crate) change: fn(&mut Request),
    /// The bucket of a sticky call, by [`Request::draw`] and another random number.
    pub(crate) bucket: fn(f64, f64) -> Option<u16>,
    pub(crate) requests_per_second: fn(Moment) -> f64,
    pub(crate) instances: usize,
    pub(crate) seconds_before: u64,
    pub(crate) plan: fn(&mut Plan),
    /// The minute until which a rollout that has shipped is still simulated.
    pub(crate) monitored_until: f64,
}

/// The end of a rollout.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Verdict {
    Shipped,
    /// At this share, in percent.
    Held(u32),
    /// The median of all seeds takes at most so many minutes.
    RolledBack(f64),
}

/// One call and its response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub(crate) at: Moment,
    /// A random number from 0 to 1.
    pub(crate) draw: f64,
    pub(crate) is_canary: bool,
    /// Its instance within the release, the calls that this instance has had before, and its calls
    /// in each second.
    pub(crate) instance: usize,
    pub(crate) earlier_requests: u64,
    pub(crate) load: f64,
    /// The path is `/m0` for 0.
    pub(crate) method: u32,
    pub(crate) bucket: Option<u16>,
    /// `None`: the response never ends.
    pub(crate) status: Option<Status>,
    /// The time until the headers, and from them to the end of the body.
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

/// The bucket of a call, if the calls with a `draw` below `fraction` are those of one user.
pub(crate) fn with_user(bucket: u16, fraction: f64, draw: f64, other: f64) -> Option<u16> {
    Some(if draw < fraction {
        bucket
    } else {
        (other * 1e4) as u16
    })
}

impl Request {
    /// Answers with an HTTP status if the condition holds.
    pub(crate) fn respond_if(&mut self, condition: bool, status: u16) {
        if condition {
            self.status = Some(Status::http(status));
        }
    }

    /// Makes it so many times as slow if the condition holds.
    pub(crate) fn slow_if(&mut self, condition: bool, factor: f64) {
        if condition {
            self.ms *= factor;
        }
    }

    /// Makes this part of all calls those of the method 1. Returns whether this is one of them.
    pub(crate) fn assign_rare_method(&mut self, fraction: f64) -> bool {
        self.method = u32::from(self.draw < fraction);
        self.method == 1
    }

    /// A second random number, which does not depend on small values of `draw`.
    pub(crate) fn other_draw(&self) -> f64 {
        (self.draw * 1e6).fract()
    }
}

/// Draws from the standard normal distribution, by the transform of Box and Muller.
pub(crate) fn normal(random: &mut impl Rng) -> f64 {
    let [a, b]: [f64; 2] = random.random();
    (-2.0 * (1.0 - a).ln()).sqrt() * (TAU * b).cos()
}
