//! An adaptive connect timeout that grows while attempts keep timing out.
//!
//! The timeout starts short so that dead peers are skipped quickly. As in gRPC's connection
//! backoff, it then grows so that a slow handshake can eventually complete.

use std::time::Duration;

use parking_lot::Mutex;

#[derive(Debug)]
pub(crate) struct ConnectTimeout {
    current: Mutex<Duration>,
    max: Duration,
}

impl ConnectTimeout {
    /// Timeout for the first attempt.
    pub(crate) const INITIAL: Duration = Duration::from_secs(1);

    pub(crate) fn new(max: Duration) -> Self {
        Self {
            current: Mutex::new(Self::INITIAL),
            max,
        }
    }

    /// Returns the timeout for the next attempt.
    pub(crate) fn get(&self) -> Duration {
        *self.current.lock()
    }

    /// Restores the initial timeout.
    pub(crate) fn reset(&self) {
        *self.current.lock() = Self::INITIAL;
    }

    /// Sets the next timeout to twice the last attempt's duration, within bounds.
    pub(crate) fn record(&self, elapsed: Duration) {
        *self.current.lock() = elapsed.saturating_mul(2).clamp(Self::INITIAL, self.max);
    }
}
