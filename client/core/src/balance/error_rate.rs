//! Per-endpoint error rate estimation, for least-loaded balancing.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use crate::balance::latency::decay;

/// The least weight that a request gets, so that a busy caller notices a change within a few dozen
/// requests rather than after several seconds.
const WEIGHT_MIN: f64 = 0.01;

/// How many errors the better of two endpoints is assumed to have avoided by chance.
const CHANCE_ERRORS: f64 = 3.0;

/// Lower rates are rounded down to zero.
const RATE_MIN: f64 = 0.001;

/// A moving average of the fraction of an endpoint's requests that ended in an error.
#[derive(Debug, Default)]
pub(crate) struct ErrorRate {
    /// Lets picks skip the locks when both endpoints are healthy.
    has_errors: AtomicBool,
    average: Mutex<Average>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Average {
    rate: f64,
    /// How many recent requests the rate is based on.
    samples: f64,
    updated_at: Option<Instant>,
}

// === impl ErrorRate ===

impl ErrorRate {
    /// Records a completed request.
    pub(crate) fn record(&self, now: Instant, is_error: bool) {
        let mut average = self.lock();
        let previous = average.updated_at.unwrap_or(now);
        average.updated_at = Some(previous.max(now));
        let retained = decay(previous, now);
        average.samples = average.samples * retained + 1.0;
        if !is_error && average.rate == 0.0 {
            return;
        }

        let weight = (1.0 - retained).max(1.0 / average.samples).max(WEIGHT_MIN);
        let rate = average.rate + (f64::from(is_error) - average.rate) * weight;
        let has_errors = rate >= RATE_MIN;
        average.rate = if has_errors { rate } else { 0.0 };
        self.has_errors.store(has_errors, Ordering::Relaxed);
    }

    /// Returns the rate, from 0 to 1, or `None` before the first request.
    pub(crate) fn get(&self) -> Option<f64> {
        let average = self.lock();
        average.updated_at.map(|_| average.rate)
    }

    /// Returns how much higher this rate is than `other`, from -1 to 1.
    ///
    /// If `other` is worse, the difference decays with the time since its last request, so that it
    /// eventually gets its turn again. If this one is worse, only a success can clear its record,
    /// or a low-traffic caller would forget its errors and remember how fast they were.
    pub(crate) fn excess_over(&self, other: &Self, now: Instant) -> f64 {
        if !self.has_errors.load(Ordering::Relaxed) && !other.has_errors.load(Ordering::Relaxed) {
            return 0.0;
        }

        // Hold one lock at a time, since both may be the same endpoint's.
        let this = *self.lock();
        let other = *other.lock();
        if this.rate >= other.rate {
            this.excess_over(other)
        } else {
            -other.excess_over(this) * decay(other.updated_at.unwrap_or(now), now)
        }
    }

    fn lock(&self) -> MutexGuard<'_, Average> {
        self.average.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// === impl Average ===

impl Average {
    fn excess_over(self, lower: Self) -> f64 {
        // An endpoint that has yet to respond may just be slow.
        if lower.samples == 0.0 {
            return 0.0;
        }

        // Rates also differ by chance, especially if both endpoints return some errors or the lower
        // rate is based on few requests. The margin for that vanishes as the gap nears 100%.
        let gap = self.rate - lower.rate;
        let margin = lower.rate * (1.0 - self.rate) + CHANCE_ERRORS / lower.samples * (1.0 - gap);
        (gap - margin).max(0.0)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Records 1,000 requests, of which `errors` in every ten fail.
    fn rate(errors: u32, now: Instant) -> ErrorRate {
        let rate = ErrorRate::default();
        for number in 0..1_000 {
            rate.record(now, number % 10 < errors);
        }
        rate
    }

    #[test]
    fn only_errors_beyond_the_peers_count() {
        let now = Instant::now();
        let excess = |this, other| rate(this, now).excess_over(&rate(other, now), now);

        assert_eq!(excess(0, 0), 0.0);
        assert_eq!(excess(10, 10), 0.0);
        assert_eq!(excess(4, 3), 0.0);
        assert!(excess(1, 0) > 0.09);
        assert!(excess(10, 8) > 0.19);
        assert!(excess(0, 10) < -0.99);
    }

    #[test]
    fn avoided_endpoint_recovers_after_a_few_successes() {
        let mut now = Instant::now();
        let (recovered, healthy) = (rate(10, now), rate(0, now));

        for _ in 0..4 {
            now += Duration::from_secs(5);
            assert!(healthy.excess_over(&recovered, now) > -0.4);
            recovered.record(now, false);
        }
        assert!(recovered.excess_over(&healthy, now) < 0.05);
    }
}
