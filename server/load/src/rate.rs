//! Fault rates, and the single-window comparisons used by alarms and guards.
//!
//! A release's error rate is significantly above another's if all of the following hold:
//!
//! - At least 10 of its requests failed.
//! - Its rate exceeds the [`Threshold`]: 3 times the other rate, and one percentage point higher.
//! - Identical releases would differ that much less than once in 100,000 comparisons.
//!
//! The same rule applies to unsuccessful requests, and guards use it to reject `switch`, `canary`
//! and `shift`. Rollouts collect more data, so they use tighter thresholds.

use std::iter::Sum;
use std::time::Duration;

use trimtab_proto::requests::{Outcome, Status};

use crate::fisher_test;
use crate::load::Load;
use crate::threshold::Threshold;

/// Minimum error count for a finding. A smaller number of errors could all come from one event,
/// such as a broken connection.
pub const FAILURES_MIN: u64 = 10;

/// Alarm threshold for fault rates.
pub const FAULT_ALARM_THRESHOLD: Threshold = Threshold::new(3.0, 0.01);

/// Alarm threshold for latency, in milliseconds.
pub const LATENCY_ALARM_THRESHOLD: Threshold = Threshold::new(3.0, 10.0);

/// Fraction of requests that must exceed [`LATENCY_ALARM_THRESHOLD`] for a release to be slow.
pub const SLOW_FRACTION: f64 = 0.75;

/// Latency samples required for the standard comparison.
const LATENCY_SAMPLES_MIN: u64 = 50;
/// Latency samples required for the stricter comparison used at low traffic.
const LOW_TRAFFIC_SAMPLES_MIN: u64 = 5;

/// Factor by which estimated latencies must differ. It's large because the estimates are rough.
const ESTIMATE_FACTOR: u32 = 10;
/// Estimated latencies up to this value never count as slow.
const SLOW_ESTIMATE_MIN: Duration = Duration::from_secs(1);

/// Significance level for alarms and guards.
pub const ALPHA: f64 = 1e-5;

/// A request outcome that counts against a release.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Fault {
    /// The request failed or couldn't reach the group.
    Failure,
    /// A failure, client error or redirect. These are counted together, so a release that turns
    /// 500s into 400s has the same rate as before.
    Unsuccessful,
}

/// A fault count and its sample size.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Rate {
    /// Total number of requests.
    pub requests: u64,
    /// Number of requests that had the fault.
    pub faults: u64,
}

// === impl Fault ===

impl Fault {
    /// Both kinds of fault, most severe first.
    pub const ALL: [Fault; 2] = [Fault::Failure, Fault::Unsuccessful];

    /// Returns whether `status` counts as this kind of fault.
    pub fn includes(self, status: Status) -> bool {
        match status.outcome() {
            Outcome::Failure => true,
            Outcome::ClientError | Outcome::Redirect => self == Fault::Unsuccessful,
            Outcome::Success | Outcome::Canceled => false,
        }
    }

    /// Returns the rate of this fault in `load`.
    pub fn rate(self, load: &Load) -> Rate {
        Rate {
            requests: load.requests.saturating_add(load.unreachable),
            faults: match self {
                Fault::Failure => load.errors.saturating_add(load.unreachable),
                Fault::Unsuccessful => load.faults(),
            },
        }
    }

    /// Returns the term that messages use for requests with this fault.
    pub fn noun(self) -> &'static str {
        match self {
            Fault::Failure => "failed requests",
            Fault::Unsuccessful => "unsuccessful requests",
        }
    }

    /// Returns the rate's name with its article, as in "v2 has an error rate of 3.0%".
    pub fn rate_phrase(self) -> &'static str {
        match self {
            Fault::Failure => "an error rate",
            Fault::Unsuccessful => "a non-success rate",
        }
    }
}

// === impl Rate ===

impl Rate {
    /// Returns the p-value for this rate being higher than `lower`, using Fisher's exact test.
    ///
    /// The result is 1 if this rate isn't higher.
    pub fn p_value_above(self, lower: Rate) -> f64 {
        if self.fraction() <= lower.fraction() {
            return 1.0;
        }
        let row = |rate: Rate| [rate.faults, rate.requests.saturating_sub(rate.faults)];
        fisher_test::p_value([row(self), row(lower)])
    }

    /// Returns a group's error rate per request rather than per attempt. A retried request counts
    /// once, in the group where it completed.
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

    /// Returns the rate as a fraction from 0 to 1.
    pub fn fraction(self) -> f64 {
        self.faults as f64 / self.requests.max(1) as f64
    }

    /// Formats the rate as a percentage, such as "3.0%".
    pub fn percent(self) -> String {
        format!("{:.1}%", self.fraction() * 100.0)
    }

    /// Returns the combined rate of both samples.
    pub fn merge(self, other: Rate) -> Rate {
        Rate {
            requests: self.requests.saturating_add(other.requests),
            faults: self.faults.saturating_add(other.faults),
        }
    }

    /// Returns what's left of this sample without `part` of it.
    pub fn without(self, part: Rate) -> Rate {
        let requests = self.requests.saturating_sub(part.requests);
        Rate {
            requests,
            faults: self.faults.saturating_sub(part.faults).min(requests),
        }
    }

    /// Returns whether this rate exceeds `threshold` relative to `other`, and is significantly
    /// higher than `other`.
    pub fn is_worse(self, other: Rate, threshold: Threshold) -> bool {
        self.fraction() > threshold.above(other.fraction()) && self.p_value_above(other) < ALPHA
    }

    /// Returns whether this rate is far enough above `other` for an alarm. See the module docs.
    pub fn is_significantly_above(self, other: Rate) -> bool {
        self.faults >= FAILURES_MIN && self.is_worse(other, FAULT_ALARM_THRESHOLD)
    }

    /// Returns the lowest of `others` that is significantly below this rate.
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

/// Returns whether `count` out of `total` is statistically consistent with the fraction `expected`.
pub fn is_within_noise(count: u64, total: u64, expected: f64) -> bool {
    chernoff_bound(count, total, expected) >= ALPHA
}

/// Returns an upper bound on the probability of a result as extreme as `count` out of `total`, if
/// the true fraction is `expected`. This is the one-sided Chernoff bound.
pub fn chernoff_bound(count: u64, total: u64, expected: f64) -> f64 {
    let fraction = count as f64 / total.max(1) as f64;
    let term = |fraction: f64, expected: f64| match fraction {
        0.0 => 0.0,
        fraction => fraction * (fraction / expected).ln(),
    };
    let divergence = term(fraction, expected) + term(1.0 - fraction, 1.0 - expected);
    (-(total as f64) * divergence).exp()
}

/// Returns whether a group received less than half its `share` (0 to 1) of `all` requests, and the
/// shortfall is statistically significant.
pub fn misses_share(requests: u64, all: u64, share: f64) -> bool {
    (requests as f64) < all as f64 * share / 2.0 && !is_within_noise(requests, all, share)
}

/// Returns whether a Poisson `count` exceeds `limit` by more than three standard deviations plus 3.
pub fn significantly_exceeds(count: f64, limit: f64) -> bool {
    count > limit + 3.0 * limit.sqrt() + 3.0
}

/// Returns `other`'s median latency if `other` is much faster than `load`.
///
/// "Much faster" means that 75% of `load`'s requests take over 3 times that median, and exceed it
/// by over 10 ms. If `load` has few samples, the test uses `other`'s p99 in place of the median.
pub fn median_if_much_faster(load: &Load, other: &Load) -> Option<Duration> {
    let requests = load.latencies.requests();
    if requests < LOW_TRAFFIC_SAMPLES_MIN || other.latencies.requests() < LATENCY_SAMPLES_MIN {
        return None;
    }

    let latency_ms = 1e3 * load.latencies.quantile(1.0 - SLOW_FRACTION)?.as_secs_f64();
    let quantile = if requests >= LATENCY_SAMPLES_MIN {
        0.5
    } else {
        0.99
    };
    let baseline_ms = 1e3 * other.latencies.quantile(quantile)?.as_secs_f64();
    if latency_ms > LATENCY_ALARM_THRESHOLD.above(baseline_ms) {
        other.latencies.quantile(0.5)
    } else {
        None
    }
}

/// Returns `load`'s estimated latency if it far exceeds the estimate for `other`.
///
/// Only applies when callers don't report latency.
pub fn estimate_if_much_slower(load: &Load, other: &Load) -> Option<Duration> {
    if load.successes() < LOW_TRAFFIC_SAMPLES_MIN || other.requests < LATENCY_SAMPLES_MIN {
        return None;
    }

    let limit = other
        .time_in_flight_per_request()
        .saturating_mul(ESTIMATE_FACTOR)
        .max(SLOW_ESTIMATE_MIN);
    load.latency_estimate().filter(|estimate| *estimate > limit)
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
            ("the other had no traffic", (540, 160), (0, 0)),
            ("1% is within the margin", (100_000, 1_000), (100_000, 0)),
            ("not 3 times as many", (10_000, 600), (10_000, 300)),
            ("similar error rates", (600, 180), (600, 175)),
            ("the other one fails more", (600, 0), (600, 180)),
            ("both fail every request", (600, 600), (600, 600)),
            ("not significant", (50, 10), (50, 2)),
        ] {
            assert!(!is_worse(one, other), "{description}");
        }
    }

    #[test]
    fn significantly_lower_picks_the_lowest_rate() {
        let others = [rate(600, 12), rate(600, 0), rate(600, 180)];
        let named = ["v1", "v2", "v3"].into_iter().zip(others);
        let best = rate(600, 180)
            .significantly_lower(named)
            .map(|(name, _)| name);
        assert_eq!(best, Some("v2"));
    }

    #[test]
    fn equal_error_rates_raise_no_alarm() {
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
                (0..*count).for_each(|_| latencies.record(Duration::from_millis(*millis)));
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
            "only half of the requests are slow"
        );
        assert!(!is_slow(&with_latencies(&[(600, 16)])), "twice as long");
        assert!(!is_slow(&with_latencies(&[(40, 90)])), "too few requests");
        assert!(
            is_slow(&with_latencies(&[(10, 2_000)])),
            "few requests, but far slower"
        );
        let fast = with_latencies(&[(600, 1)]);
        assert!(median_if_much_faster(&with_latencies(&[(600, 8)]), &fast).is_none());
    }
}
