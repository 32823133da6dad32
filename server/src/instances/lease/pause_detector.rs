//! Detects process pauses, such as when a virtual machine is suspended (pure).

use std::time::Duration;

use tokio::time::Instant;

/// The shortest gap between ticks that counts as a pause. Instances wait this long before failing
/// over to another replica.
///
/// `was_paused` also keeps returning `true` for this long after a pause. During that time, the
/// replica closes the connections that the instances abandoned.
const PAUSE_MIN: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct PauseDetector {
    last_tick: Option<Instant>,
    last_pause_ended: Option<Instant>,
}

impl PauseDetector {
    /// Records that the process is running.
    ///
    /// Call this several times per second, because a long gap between calls is treated as a pause.
    pub(super) fn tick(&mut self, now: Instant) {
        let last_tick = self.last_tick.replace(now);
        if last_tick.is_some_and(|at| now.duration_since(at) >= PAUSE_MIN) {
            self.last_pause_ended = Some(now);
        }
    }

    /// Returns `true` if a pause has just ended.
    pub(super) fn was_paused(&self, now: Instant) -> bool {
        self.last_pause_ended
            .is_some_and(|at| now.duration_since(at) < PAUSE_MIN)
    }
}
