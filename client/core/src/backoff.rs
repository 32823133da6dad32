//! Exponential backoff with jitter and an upper bound.

use std::time::Duration;

use rand::{Rng, RngExt};

/// Exponential backoff from `initial` to `max`. Each wait is random, between half of the step and
/// the whole step. So the clients of a lost peer do not reconnect together.
#[derive(Debug, Clone)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    step: Duration,
}

impl Backoff {
    /// Creates a backoff whose first step is `initial` and whose longest step is `max`.
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self {
            initial,
            max,
            step: initial,
        }
    }

    /// Returns the next wait.
    pub fn next(&mut self, rng: &mut impl Rng) -> Duration {
        let step = self.step;
        self.step = step.saturating_mul(2).min(self.max);
        step.mul_f64(rng.random_range(0.5..=1.0))
    }

    /// Sets the longest step. It also bounds the current step.
    pub fn set_max(&mut self, max: Duration) {
        self.max = max;
        self.step = self.step.min(max);
    }

    /// Returns to the first step. Call it after a success.
    pub fn reset(&mut self) {
        self.step = self.initial;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    #[test]
    fn waits_double_up_to_the_most_and_are_spread() {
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
