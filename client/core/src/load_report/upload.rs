//! Determines whether a request was delayed by its own body or by the instance.
//!
//! A proxy streams request bodies from end users, who can stall or abort an upload at will. If
//! those requests counted as errors, anyone could get healthy instances ejected and a release
//! rolled back.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The shortest body read timeout that we expect a server to use. An error after a shorter stall
/// isn't blamed on the upload.
const SERVER_READ_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// A stalled upload is blamed for a delay if stalls took up more than this share of the time.
const STALL_SHARE_WHILE_STALLED: f64 = 0.5;

/// The fraction of a request's duration that its upload must have spent stalled to be blamed for a
/// delay, if the upload has since resumed. This is high because the request is now waiting on the
/// instance.
const STALL_SHARE_AFTER_RESUMING: f64 = 0.9;

/// The progress of a streamed request body.
#[derive(Debug, Default)]
pub struct Upload(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Total time spent stalled, excluding the current stall.
    stall_time: Duration,
    stalled_since: Option<Instant>,
    has_failed: bool,
}

impl Upload {
    /// Records that the connection is ready for more data, but the body has none.
    pub fn stall(&self, now: Instant) {
        self.state().stalled_since.get_or_insert(now);
    }

    /// Records that the body produced data or completed.
    pub fn resume(&self, now: Instant) {
        let mut state = self.state();
        state.stall_time = state.total_stall(now);
        state.stalled_since = None;
    }

    /// Records that the body returned an error.
    pub fn fail(&self) {
        self.state().has_failed = true;
    }

    /// Returns `true` if the body failed, or the request spent most of its time waiting for the
    /// body.
    pub(super) fn caused_delay(&self, started: Instant, now: Instant) -> bool {
        let state = self.state();
        let elapsed = now.saturating_duration_since(started);

        let share = if state.stalled_since.is_some() {
            STALL_SHARE_WHILE_STALLED
        } else {
            STALL_SHARE_AFTER_RESUMING
        };
        state.has_failed || state.total_stall(now) > elapsed.mul_f64(share)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.state().has_failed
    }

    /// Returns `true` if the body failed, or stalled long enough that the server may have timed
    /// out.
    pub(super) fn caused_error(&self, now: Instant) -> bool {
        let state = self.state();
        let is_overdue =
            state.stalled_since.is_some() && state.total_stall(now) >= SERVER_READ_TIMEOUT_MIN;
        state.has_failed || is_overdue
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn total_stall(&self, now: Instant) -> Duration {
        self.stall_time + now.saturating_duration_since(self.stalled_since.unwrap_or(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_is_only_excused_while_the_upload_accounts_for_the_problem() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let upload = Upload::default();

        upload.stall(start);
        assert!(!upload.caused_error(at(10)));
        assert!(upload.caused_error(at(3_000)));

        upload.resume(at(3_000));
        assert!(!upload.caused_error(at(3_010)));
        assert!(upload.caused_delay(start, at(3_010)));
        assert!(!upload.caused_delay(start, at(3_500)));
    }
}
