//! Detects process pauses, such as when a virtual machine is suspended (pure).

use std::time::Duration;

use tokio::time::Instant;

/// The shortest gap between calls that counts as a pause. Instances wait this long before failing
/// over to another replica.
///
/// `was_paused` also keeps returning `true` for this long after a pause. During that time, the
/// replica closes the connections that the instances abandoned.
const PAUSE_MIN: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct PauseDetector {
    last_call: Option<Instant>,
    last_pause_ended: Option<Instant>,
}

impl PauseDetector {
    /// Returns `true` if a pause has just ended.
    ///
    /// Call this several times per second, because a long gap between calls is treated as a pause.
    pub(super) fn was_paused(&mut self, now: Instant) -> bool {
        let last_call = self.last_call.replace(now);
        if last_call.is_some_and(|at| now.duration_since(at) >= PAUSE_MIN) {
            self.last_pause_ended = Some(now);
        }
        let ended = self.last_pause_ended;
        ended.is_some_and(|at| now.duration_since(at) < PAUSE_MIN)
    }
}
