//! Waits for a condition, with a time limit. Tests use these functions instead of a fixed sleep.

use std::fmt::Debug;
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// The time limit for a condition, long enough for a busy machine. Only a test that fails waits
/// this long.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Calls `ask` until its answer satisfies `is_done`, and returns that answer.
///
/// # Panics
/// After [`WAIT_TIMEOUT`], with `what` and the last answer.
pub async fn eventually<T: Debug>(
    what: &str,
    mut ask: impl AsyncFnMut() -> T,
    is_done: impl Fn(&T) -> bool,
) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let answer = ask().await;
        if is_done(&answer) {
            return answer;
        }
        assert!(
            Instant::now() < deadline,
            "waited {WAIT_TIMEOUT:?} for {what}; the last answer was {answer:?}"
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until `condition` is true.
///
/// # Panics
/// After [`WAIT_TIMEOUT`], with `what`.
pub async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    eventually(what, async || condition(), |is_true| *is_true).await;
}

/// Calls `ask` until it returns a value. For tests without an async runtime.
///
/// # Panics
/// After [`WAIT_TIMEOUT`], with `what`.
pub fn wait_until<T>(what: &str, ask: impl FnMut() -> Option<T>) -> T {
    wait_at_most(WAIT_TIMEOUT, ask).unwrap_or_else(|| panic!("waited {WAIT_TIMEOUT:?} for {what}"))
}

/// Calls `ask` until it returns a value, or until `time` has passed.
pub fn wait_at_most<T>(time: Duration, mut ask: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = std::time::Instant::now() + time;
    loop {
        if let Some(answer) = ask() {
            return Some(answer);
        }
        if std::time::Instant::now() >= deadline {
            return None;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Awaits `future` without letting Tokio's paused clock skip ahead while it waits for I/O.
///
/// # Panics
/// After [`WAIT_TIMEOUT`] of real time, with `what`.
pub async fn without_auto_advance<T>(what: &str, future: impl Future<Output = T>) -> T {
    // Tokio doesn't advance the clock while a blocking task is running.
    let (_running, finished) = std::sync::mpsc::channel::<()>();
    let watchdog = tokio::task::spawn_blocking(move || finished.recv_timeout(WAIT_TIMEOUT));
    tokio::select! {
        output = future => output,
        _ = watchdog => panic!("waited {WAIT_TIMEOUT:?} for {what}"),
    }
}
