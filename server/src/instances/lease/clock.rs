//! The lease clock, which stops while this process is paused.

use std::num::NonZeroU64;
use std::time::Duration;

/// An instant on a [`LeaseClock`].
///
/// Stored as elapsed nanoseconds plus one, so that `Option<LeaseTime>` takes no extra space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseTime(NonZeroU64);

impl Default for LeaseTime {
    fn default() -> Self {
        Self(NonZeroU64::MIN)
    }
}

impl LeaseTime {
    /// Returns `self + duration`, saturating on overflow.
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }

    /// Returns the time elapsed since `earlier`, saturating at zero.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.get().saturating_sub(earlier.0.get()))
    }
}

/// A monotonic clock that advances by at most `step_max` per step.
///
/// A paused process can't receive the keepalives that instances send, so the pause must not count
/// against their leases. As a result, a lease may outlive its TTL but never expires early.
#[derive(Clone, Debug)]
pub struct LeaseClock {
    now: LeaseTime,
    step_max: Duration,
}

impl LeaseClock {
    /// The default step limit: twice [`crate::instances::lease::lessor_task::CHECK_INTERVAL`], to
    /// allow for scheduling delays.
    pub const STEP_MAX: Duration = Duration::from_millis(200);

    /// Creates a clock that starts at zero.
    pub fn new(step_max: Duration) -> Self {
        Self {
            now: LeaseTime::default(),
            step_max,
        }
    }

    pub fn now(&self) -> LeaseTime {
        self.now
    }

    /// Advances the clock by `elapsed`, capped at `step_max`, and returns the new time.
    pub fn advance(&mut self, elapsed: Duration) -> LeaseTime {
        self.now = self.now.after(elapsed.min(self.step_max));
        self.now
    }
}

impl Default for LeaseClock {
    fn default() -> Self {
        Self::new(Self::STEP_MAX)
    }
}
