//! The clock of leases. It stops while this process does not run.

use std::num::NonZeroU64;
use std::time::Duration;

/// A moment in lease time: nanoseconds that a [`LeaseClock`] has run, plus one, so that an `Option`
/// needs no more memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseTime(NonZeroU64);

impl Default for LeaseTime {
    fn default() -> Self {
        Self(NonZeroU64::MIN)
    }
}

impl LeaseTime {
    /// The moment after this duration.
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }

    /// Time since `earlier`; zero if it is not earlier.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.get().saturating_sub(earlier.0.get()))
    }
}

/// Counts lease time.
///
/// A process that was stopped for a minute received no keepalives in that minute, although the
/// instances sent them. So each step of this clock counts at most `step_max`, however long it took.
/// Leases may live longer than their TTL, never shorter.
#[derive(Clone, Debug)]
pub struct LeaseClock {
    now: LeaseTime,
    step_max: Duration,
}

impl LeaseClock {
    /// Twice [`crate::instances::lease::lessor_task::CHECK_INTERVAL`], to allow for usual delays.
    pub const STEP_MAX: Duration = Duration::from_millis(200);

    /// Creates a clock at zero.
    pub fn new(step_max: Duration) -> Self {
        Self {
            now: LeaseTime::default(),
            step_max,
        }
    }

    pub fn now(&self) -> LeaseTime {
        self.now
    }

    /// Moves the clock. `elapsed` is the real time since the last step.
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
