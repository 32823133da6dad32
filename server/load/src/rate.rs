//! Rates of faults, and the comparisons within one window that alarms and guards use.
//!
//! For an alarm, a release clearly fails more calls than another one if all of this is true:
//!
//! - at least 10 of its calls failed;
//! - its rate is beyond the [`Threshold`] of 3 times the other's rate, and one point more;
//! - the difference is not chance: two equal releases would differ so much less than once in
//!   100,000 times.
//!
//! The calls without a success are compared in the same way. `switch`, `canary` and `shift` are
//! refused by the same rule. Rollouts use lower thresholds, because they collect calls for longer.

use std::iter::Sum;
use std::time::Duration;

use trimtab_proto::requests::{Outcome, Status};

use crate::fisher_test;
use crate::load::Load;
use crate::threshold::Threshold;

/// Minimum number of failed calls. Fewer failures may have one cause, such as a broken connection.
pub const FAILURES_MIN: u64 = 10;

/// The threshold of an alarm for a rate of faults.
pub const FAULT_ALARM_THRESHOLD: Threshold = Threshold::new(3.0, 0.01);

/// The threshold of an alarm for a latency, in milliseconds.
pub const LATENCY_ALARM_THRESHOLD: Threshold = Threshold::new(3.0, 10.0);

/// The part of a release's calls that must be beyond [`LATENCY_ALARM_THRESHOLD`].
pub const SLOW_FRACTION: f64 = 0.75;

/// The timed calls that a release needs for a comparison of latencies.
const TIMED_MIN: u64 = 50;
/// With at least this many calls, a slow release is still found, but by a stricter rule.
const FEW_TIMED_MIN: u64 = 5;

/// Estimated latencies are rough, so they must differ by this factor.
const ESTIMATE_FACTOR: u32 = 10;
/// An estimated latency must also be longer than this to count as slow.
const SLOW_ESTIMATE: Duration = Duration::from_secs(1);

/// A difference that is less probable than this is not chance.
pub const ALPHA: f64 = 1e-5;

/// An outcome of a call that counts against a release.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Fault {
    /// The call failed, or found the group unreachable.
    Failure,
    /// The call had any end but a success: a failure, a client error or a redirect. So a release
    /// that turns a 500 into a 400 has no more of these.
    Unsuccessful,
}

/// How many of some calls had a fault.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Rate {
    /// All calls.
    pub requests: u64,
    /// The calls that had the fault.
    pub faults: u64,
}

// === impl Fault ===

impl Fault {
    /// Both kinds of faults, the more severe one first.
    pub const ALL: [Fault; 2] = [Fault::Failure, Fault::Unsuccessful];

    /// Whether a call with this status has the fault.
    pub fn includes(self, status: Status) -> bool {
        match status.outcome() {
            Outcome::Failure => true,
            Outcome::ClientError | Outcome::Redirect => self == Fault::Unsuccessful,
            Outcome::Success | Outcome::Canceled => false,
        }
    }

    /// How many calls of `load` had this fault.
    pub fn rate(self, load: &Load) -> Rate {
        Rate {
            requests: load.requests.saturating_add(load.unreachable),
            faults: match self {
                Fault::Failure => load.errors.saturating_add(load.unreachable),
                Fault::Unsuccessful => load.faults(),
            },
        }
    }

    /// The name of such calls.
    pub fn noun(self) -> &'static str {
        match self {
            Fault::Failure => "failed calls",
            Fault::Unsuccessful => "unsuccessful calls",
        }
    }

    /// The verb in a sentence such as "v2 fails 3.0% of its calls".
    pub fn verb(self) -> &'static str {
        match self {
            Fault::Failure => "fails",
            Fault::Unsuccessful => "has no success in",
        }
    }
}

// === impl Rate ===

impl Rate {
    /// The probability that this rate is so far above `lower` by chance, by Fisher's exact test. It
    /// is 1 unless this is the higher rate.
    pub fn p_value_above(self, lower: Rate) -> f64 {
        if self.fraction() <= lower.fraction() {
            return 1.0;
        }
        let row = |rate: Rate| [rate.faults, rate.requests.saturating_sub(rate.faults)];
        fisher_test::p_value([row(self), row(lower)])
    }

    /// The requests that ended in a group, and the failed ones. A retried request counts once.
    pub fn from_requests(load: &Load) -> Rate {
        let failed = load.errors.saturating_add(load.fallback_errors);
        let retried = load.retried.min(failed);
        Rate {
            requests: load
                .requests
                .saturating_add(load.fallback_requests)
                .saturating_sub(retried),
            faults: failed - retried,
        }
    }

    /// The part of the calls with a fault, 0 to 1.
    pub fn fraction(self) -> f64 {
        self.faults as f64 / self.requests.max(1) as f64
    }

    /// The part as text, such as "3.0%".
    pub fn percent(self) -> String {
        format!("{:.1}%", self.fraction() * 100.0)
    }

    /// The sum of both.
    pub fn merge(self, other: Rate) -> Rate {
        Rate {
            requests: self.requests.saturating_add(other.requests),
            faults: self.faults.saturating_add(other.faults),
        }
    }

    /// Whether this rate is beyond the threshold that follows from `other`, and chance does not
    /// explain that it is higher.
    pub fn is_worse(self, other: Rate, threshold: Threshold) -> bool {
        self.fraction() > threshold.above(other.fraction()) && self.p_value_above(other) < ALPHA
    }

    /// Whether this rate is high enough for an alarm, by the rule of this module.
    pub fn is_significantly_above(self, other: Rate) -> bool {
        self.faults >= FAILURES_MIN && self.is_worse(other, FAULT_ALARM_THRESHOLD)
    }

    /// The lowest of the rates that are clearly below this one.
    pub fn significantly_lower<N>(
        self,
        others: impl Iterator<Item = (N, Rate)>,
    ) -> Option<(N, Rate)> {
        others
            .filter(|(_, other)| self.is_significantly_above(*other))
            .min_by(|(_, a), (_, b)| a.fraction().total_cmp(&b.fraction()))
    }
}

impl Sum for Rate {
    fn sum<I: Iterator<Item = Rate>>(rates: I) -> Rate {
        rates.fold(Rate::default(), Rate::merge)
    }
}

/// Whether it may be chance that `count` of `total` calls have a property that each call has with
/// the probability `expected`. Uses Chernoff's bound.
pub fn is_within_noise(count: u64, total: u64, expected: f64) -> bool {
    chernoff_bound(count, total, expected) >= ALPHA
}

/// Chernoff's bound of the probability that chance puts `count` of `total` calls at least this far
/// from the fraction `expected`, in the same direction.
pub fn chernoff_bound(count: u64, total: u64, expected: f64) -> f64 {
    let fraction = count as f64 / total.max(1) as f64;
    let term = |fraction: f64, expected: f64| match fraction {
        0.0 => 0.0,
        fraction => fraction * (fraction / expected).ln(),
    };
    let divergence = term(fraction, expected) + term(1.0 - fraction, 1.0 - expected);
    (-(total as f64) * divergence).exp()
}

/// Whether a group got less than half of its share of `all` calls, beyond chance. `share` is 0 to
/// 1.
pub fn misses_share(requests: u64, all: u64, share: f64) -> bool {
    (requests as f64) < all as f64 * share / 2.0 && !is_within_noise(requests, all, share)
}

/// Whether a count is above its limit by 3 standard deviations of a Poisson count, and 3 more.
pub fn significantly_exceeds(count: f64, limit: f64) -> bool {
    count > limit + 3.0 * limit.sqrt() + 3.0
}

/// The median latency of `other`, if it is clearly faster than `load`: three quarters of the calls
/// of `load` take more than 3 times that median. With few calls, they must take 3 times its p99.
pub fn median_if_much_faster(load: &Load, other: &Load) -> Option<Duration> {
    let requests = load.latencies.requests();
    if requests < FEW_TIMED_MIN || other.latencies.requests() < TIMED_MIN {
        return None;
    }

    let slow = load.latencies.quantile(1.0 - SLOW_FRACTION)?;
    let quantile = if requests >= TIMED_MIN { 0.5 } else { 0.99 };
    let baseline = other.latencies.quantile(quantile)?;
    let is_faster =
        1e3 * slow.as_secs_f64() > LATENCY_ALARM_THRESHOLD.above(1e3 * baseline.as_secs_f64());
    if is_faster {
        other.latencies.quantile(0.5)
    } else {
        None
    }
}

/// The estimated latency of a release without reported latencies, if it is far above another's.
pub fn slow_estimate(load: &Load, other: &Load) -> Option<Duration> {
    let baseline = other
        .time_in_flight_per_request()
        .saturating_mul(ESTIMATE_FACTOR);
    let has_requests = load.successes() >= FEW_TIMED_MIN && other.requests >= TIMED_MIN;
    load.latency_estimate()
        .filter(|estimate| has_requests && *estimate > baseline.max(SLOW_ESTIMATE))
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};
    use trimtab_proto::latency::Latencies;

    use super::*;

    fn rate(requests: u64, faults: u64) -> Rate {
        Rate { requests, faults }
    }

    fn is_worse(one: (u64, u64), other: (u64, u64)) -> bool {
        rate(one.0, one.1).is_significantly_above(rate(other.0, other.1))
    }

    #[test]
    fn significantly_failing_release_is_detected() {
        assert!(is_worse((609, 182), (540, 0)));
        assert!(is_worse((60, 18), (540, 0)));
        assert!(is_worse((10, 10), (540, 0)));
        assert!(is_worse((1_000, 100), (9_000, 180)));
        for (description, one, other) in [
            ("too few failures", (9, 9), (540, 0)),
            ("the other had no calls", (540, 160), (0, 0)),
            ("1 % is well", (100_000, 1_000), (100_000, 0)),
            ("not 3 times as many", (10_000, 600), (10_000, 300)),
            ("both fail alike", (600, 180), (600, 175)),
            ("the other one fails more", (600, 0), (600, 180)),
            ("all calls of both fail", (600, 600), (600, 600)),
            ("it may be chance", (50, 10), (50, 2)),
        ] {
            assert!(!is_worse(one, other), "{description}");
        }
    }

    #[test]
    fn best_of_the_others_is_named() {
        let others = [rate(600, 12), rate(600, 0), rate(600, 180)];
        let named = ["v1", "v2", "v3"].into_iter().zip(others);
        let best = rate(600, 180)
            .significantly_lower(named)
            .map(|(name, _)| name);
        assert_eq!(best, Some("v2"));
    }

    #[test]
    fn releases_that_fail_equally_give_no_alarm() {
        let mut rng = SmallRng::seed_from_u64(7);
        let mut requests = |requests: u64, fraction: f64| {
            let failed = (0..requests).filter(|_| rng.random_bool(fraction)).count();
            (requests, failed as u64)
        };
        for fraction in [0.001, 0.01, 0.05, 0.3] {
            for _ in 0..1_000 {
                let (few, many) = (requests(60, fraction), requests(3_000, fraction));
                assert!(
                    !is_worse(few, many) && !is_worse(many, few),
                    "{few:?} {many:?}"
                );
            }
        }
    }

    #[test]
    fn slow_release_is_detected_by_the_median() {
        let with_latencies = |requests: &[(u64, u64)]| {
            let mut latencies = Latencies::default();
            for (count, millis) in requests {
                (0..*count).for_each(|_| latencies.count(Duration::from_millis(*millis)));
            }
            Load {
                latencies,
                ..Load::default()
            }
        };
        let baseline = with_latencies(&[(500, 8), (100, 90)]);
        let is_slow = |load: &Load| median_if_much_faster(load, &baseline).is_some();
        assert!(is_slow(&with_latencies(&[(10, 8), (50, 90)])));
        assert!(
            !is_slow(&with_latencies(&[(30, 8), (30, 90)])),
            "half of the calls"
        );
        assert!(!is_slow(&with_latencies(&[(600, 16)])), "twice as long");
        assert!(!is_slow(&with_latencies(&[(40, 90)])), "too few calls");
        assert!(
            is_slow(&with_latencies(&[(10, 2_000)])),
            "few calls, but far slower"
        );
        let fast = with_latencies(&[(600, 1)]);
        assert!(median_if_much_faster(&with_latencies(&[(600, 8)]), &fast).is_none());
    }
}
