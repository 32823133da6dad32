//! Helpers for polling a condition with a timeout. Use these instead of fixed sleeps.

use std::fmt::Debug;
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// How long to wait for a condition. This allows for a busy machine, and only slows failing tests.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Calls `poll` until its result satisfies `is_done`, and returns that result.
///
/// # Panics
///
/// Panics if [`WAIT_TIMEOUT`] elapses, reporting `description` and the last result.
pub async fn eventually<T: Debug>(
    description: &str,
    mut poll: impl AsyncFnMut() -> T,
    is_done: impl Fn(&T) -> bool,
) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let response = poll().await;
        if is_done(&response) {
            return response;
        }
        assert!(
            Instant::now() < deadline,
            "waited {WAIT_TIMEOUT:?} for {description}; the last result was {response:?}"
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until `condition` is true.
///
/// # Panics
///
/// Panics if [`WAIT_TIMEOUT`] elapses, reporting `description`.
pub async fn until(description: &str, mut condition: impl FnMut() -> bool) {
    eventually(description, async || condition(), |is_true| *is_true).await;
}

/// Blocks the current thread until `poll` returns a value.
///
/// # Panics
///
/// Panics if [`WAIT_TIMEOUT`] elapses, reporting `description`.
pub fn wait_until<T>(description: &str, poll: impl FnMut() -> Option<T>) -> T {
    wait_at_most(WAIT_TIMEOUT, poll)
        .unwrap_or_else(|| panic!("waited {WAIT_TIMEOUT:?} for {description}"))
}

/// Blocks the current thread until `poll` returns a value or `timeout` elapses.
pub fn wait_at_most<T>(timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = std::time::Instant::now() + timeout;
    loop {
        if let Some(response) = poll() {
            return Some(response);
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
///
/// Panics if [`WAIT_TIMEOUT`] elapses in real time, reporting `description`.
pub async fn without_auto_advance<T>(description: &str, future: impl Future<Output = T>) -> T {
    // Tokio doesn't advance the clock while a blocking task is running.
    let (_running, finished) = std::sync::mpsc::channel::<()>();
    let watchdog = tokio::task::spawn_blocking(move || finished.recv_timeout(WAIT_TIMEOUT));
    tokio::select! {
        output = future => output,
        _ = watchdog => panic!("waited {WAIT_TIMEOUT:?} for {description}"),
    }
}
