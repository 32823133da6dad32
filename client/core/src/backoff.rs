//! Exponential backoff with jitter and an upper bound.

use std::time::Duration;

use rand::{Rng, RngExt};

/// Exponential backoff from `initial` to `max`.
///
/// Each delay is jittered to between 50% and 100% of its base value, so that clients don't all
/// reconnect at the same moment after losing a peer.
#[derive(Debug, Clone)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    base_delay: Duration,
}

impl Backoff {
    /// Creates a backoff whose base delay starts at `initial` and doubles until it reaches `max`.
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self {
            initial,
            max,
            base_delay: initial,
        }
    }

    /// Returns the next delay.
    pub fn next(&mut self, rng: &mut impl Rng) -> Duration {
        let base_delay = self.base_delay;
        self.base_delay = base_delay.saturating_mul(2).min(self.max);
        base_delay.mul_f64(rng.random_range(0.5..=1.0))
    }

    /// Sets the maximum delay, effective immediately.
    pub fn set_max(&mut self, max: Duration) {
        self.max = max;
        self.base_delay = self.base_delay.min(max);
    }

    /// Resets the delay to its initial value. Call this after a successful attempt.
    pub fn reset(&mut self) {
        self.base_delay = self.initial;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    #[test]
    fn delays_double_up_to_the_maximum_with_jitter() {
        let mut rng = SmallRng::seed_from_u64(7);
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(350));
        for full in [100, 200, 350, 350, 350] {
            let wait = backoff.next(&mut rng);
            let full = Duration::from_millis(full);
            assert!(wait >= full / 2 && wait <= full, "{wait:?} of {full:?}");
        }
        backoff.set_max(Duration::from_millis(200));
        assert!(backoff.next(&mut rng) <= Duration::from_millis(200));
        backoff.reset();
        assert!(backoff.next(&mut rng) <= Duration::from_millis(100));
    }
}
