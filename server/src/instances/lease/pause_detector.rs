//! Detects that this process was paused, for example together with its virtual machine (pure).

use std::time::Duration;

use tokio::time::Instant;

/// Minimum duration of a pause. Instances use another replica after a second without an answer. A
/// pause also counts as just ended for this time, in which the replica closes the old connections
/// of those instances.
const PAUSE_MIN: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct PauseDetector {
    last_call: Option<Instant>,
    last_pause_ended: Option<Instant>,
}

impl PauseDetector {
    /// Whether a pause has just ended. Call it several times a second: a longer time between two
    /// calls is a pause.
    pub(super) fn was_paused(&mut self, now: Instant) -> bool {
        let last_call = self.last_call.replace(now);
        if last_call.is_some_and(|at| now.duration_since(at) >= PAUSE_MIN) {
            self.last_pause_ended = Some(now);
        }
        let ended = self.last_pause_ended;
        ended.is_some_and(|at| now.duration_since(at) < PAUSE_MIN)
    }
}
