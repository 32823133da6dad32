//! A time limit for attempts to connect, which grows while attempts time out.
//!
//! A short first limit skips a dead peer soon. The growth lets a slow handshake complete, as in
//! gRPC's connection backoff.

use std::time::Duration;

use parking_lot::Mutex;

#[derive(Debug)]
pub(crate) struct ConnectTimeout {
    current: Mutex<Duration>,
    max: Duration,
}

impl ConnectTimeout {
    /// The limit of the first attempt.
    pub(crate) const INITIAL: Duration = Duration::from_secs(1);

    pub(crate) fn new(max: Duration) -> Self {
        Self {
            current: Mutex::new(Self::INITIAL),
            max,
        }
    }

    /// The limit of the next attempt.
    pub(crate) fn get(&self) -> Duration {
        *self.current.lock()
    }

    /// Gives the next attempt twice the time that the last one took, or was given.
    pub(crate) fn record(&self, elapsed: Duration) {
        *self.current.lock() = elapsed.saturating_mul(2).clamp(Self::INITIAL, self.max);
    }
}
