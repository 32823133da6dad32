//! Compares the releases of a service by the calls of the last 10 seconds (pure).
//!
//! A release clearly fails more calls than another one if all of this is true:
//!
//! - at least 10 of its calls failed, and more than 1 %;
//! - that is more than 3 times the other's percentage;
//! - the difference is not chance: two equal releases would differ so much less than once in
//!   100,000 times.
//!
//! `status` shows an alarm by this rule. `switch`, `canary` and `shift` are refused by it.

use std::time::Duration;

use crate::load::group_load::Load;

/// Minimum number of failed calls. Fewer failures may have one cause, such as a broken connection.
const FAILED_MIN: u64 = 10;

/// A release that fails at most this part of its calls is healthy.
const FAILED_PART_MIN: f64 = 0.01;

/// Factor by which the failures, or the latency, of a release must exceed those of another one.
const CLEARLY_MORE: u32 = 3;

/// Minimum number of calls of a release before its latency is compared.
const TIMED_MIN: u64 = 50;

/// Minimum difference of two latencies for an alarm.
const SLOWER_BY_MIN: Duration = Duration::from_millis(10);

/// A difference that is less probable than this is not chance.
const CHANCE: f64 = 1e-5;

/// Whether it may be chance that `count` of `of` calls have a property that each call has with the
/// probability `expected`. Uses Chernoff's bound.
pub(crate) fn may_be_chance(count: u64, of: u64, expected: f64) -> bool {
    let part = count as f64 / of.max(1) as f64;
    let term = |part: f64, expected: f64| match part {
        0.0 => 0.0,
        part => part * (part / expected).ln(),
    };
    let divergence = term(part, expected) + term(1.0 - part, 1.0 - expected);
    of as f64 * divergence <= -CHANCE.ln()
}

/// The part of the calls that failed, 0 to 1.
pub(crate) fn failed_part(load: &Load) -> f64 {
    load.errors as f64 / load.calls.max(1) as f64
}

fn fails_clearly_more(load: &Load, other: &Load) -> bool {
    let part = failed_part(load);
    let is_much = load.errors >= FAILED_MIN && part > FAILED_PART_MIN;
    let all = load.calls.saturating_add(other.calls);
    let failed = load.errors.saturating_add(other.errors);
    is_much
        && part > f64::from(CLEARLY_MORE) * failed_part(other)
        && !may_be_chance(load.errors, failed, load.calls as f64 / all as f64)
}

/// Of the releases that clearly fail fewer calls than `load`, the release with the smallest part of
/// failed calls.
pub(crate) fn fails_less<'a, N>(
    load: &Load,
    others: impl Iterator<Item = (N, &'a Load)>,
) -> Option<(N, &'a Load)> {
    others
        .filter(|(_, other)| fails_clearly_more(load, other))
        .min_by(|(_, a), (_, b)| failed_part(a).total_cmp(&failed_part(b)))
}

/// The fastest of the releases that are clearly faster than `load`: three quarters of the calls of
/// `load` take more than 3 times the median latency of the other release.
pub(crate) fn much_faster<'a, N>(
    load: &Load,
    others: impl Iterator<Item = (N, &'a Load)>,
) -> Option<(N, Duration)> {
    let quantile = |load: &Load, share| {
        let is_enough = load.latencies.calls() >= TIMED_MIN;
        load.latencies.quantile(share).filter(|_| is_enough)
    };
    let slow = quantile(load, 0.25)?;
    let medians = others.filter_map(|(name, other)| Some((name, quantile(other, 0.5)?)));
    let faster = medians.filter(|(_, median)| {
        slow > *median * CLEARLY_MORE && slow.saturating_sub(*median) >= SLOWER_BY_MIN
    });
    faster.min_by_key(|(_, median)| *median)
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};
    use trimtab_proto::latency::Latencies;

    use super::*;

    fn load(calls: u64, errors: u64) -> Load {
        Load {
            calls,
            errors,
            ..Load::default()
        }
    }

    fn is_worse(one: (u64, u64), other: (u64, u64)) -> bool {
        let other = load(other.0, other.1);
        fails_less(&load(one.0, one.1), [((), &other)].into_iter()).is_some()
    }

    #[test]
    fn significantly_failing_release_is_detected() {
        assert!(is_worse((609, 182), (540, 0)));
        assert!(is_worse((60, 18), (540, 0)));
        assert!(is_worse((10, 10), (540, 0)));
        assert!(is_worse((1_000, 100), (9_000, 180)));
        for (what, one, other) in [
            ("too few failures", (9, 9), (540, 0)),
            ("the other had no calls", (540, 160), (0, 0)),
            ("1 % is well", (100_000, 1_000), (100_000, 0)),
            ("not 3 times as many", (10_000, 600), (10_000, 300)),
            ("both fail alike", (600, 180), (600, 175)),
            ("the other one fails more", (600, 0), (600, 180)),
            ("all calls of both fail", (600, 600), (600, 600)),
            ("it may be chance", (50, 10), (50, 2)),
        ] {
            assert!(!is_worse(one, other), "{what}");
        }
    }

    #[test]
    fn best_of_the_others_is_named() {
        let others = [load(600, 12), load(600, 0), load(600, 180)];
        let named = ["v1", "v2", "v3"].into_iter().zip(&others);
        let best = fails_less(&load(600, 180), named).map(|(name, _)| name);
        assert_eq!(best, Some("v2"));
    }

    #[test]
    fn releases_that_fail_equally_give_no_alarm() {
        let mut rng = SmallRng::seed_from_u64(7);
        let mut calls = |calls: u64, part: f64| {
            let failed = (0..calls).filter(|_| rng.random_bool(part)).count();
            (calls, failed as u64)
        };
        for part in [0.001, 0.01, 0.05, 0.3] {
            for _ in 0..1_000 {
                let (few, many) = (calls(60, part), calls(3_000, part));
                assert!(
                    !is_worse(few, many) && !is_worse(many, few),
                    "{few:?} {many:?}"
                );
            }
        }
    }

    #[test]
    fn slow_release_is_detected_by_the_median() {
        let took = |calls: &[(u64, u64)]| {
            let mut latencies = Latencies::default();
            for (count, millis) in calls {
                (0..*count).for_each(|_| latencies.count(Duration::from_millis(*millis)));
            }
            Load {
                latencies,
                ..Load::default()
            }
        };
        let usual = took(&[(500, 8), (100, 90)]);
        let is_slow = |load: &Load| much_faster(load, [((), &usual)].into_iter()).is_some();
        assert!(is_slow(&took(&[(10, 8), (50, 90)])));
        assert!(!is_slow(&took(&[(30, 8), (30, 90)])), "half of the calls");
        assert!(!is_slow(&took(&[(600, 16)])), "twice as long");
        assert!(!is_slow(&took(&[(40, 90)])), "too few calls");
        let fast = took(&[(600, 1)]);
        assert!(much_faster(&took(&[(600, 8)]), [((), &fast)].into_iter()).is_none());
    }
}
