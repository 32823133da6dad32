//! A time limit for each test. libtest has none, so without it a test that hangs blocks the whole
//! run.

use std::cell::RefCell;
use std::io::{Write, stderr};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::Duration;

/// The time limit: several times the duration of the longest test on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(300);
/// The exit code of a test program after a test has failed.
const EXIT_CODE: i32 = 101;

thread_local! {
    /// The time limit of the test on this thread. libtest runs each test on its own thread. The end
    /// of the thread drops this value, and so ends the time limit.
    static LIMIT: RefCell<Option<Sender<()>>> = const { RefCell::new(None) };
}

/// Starts the time limit of the test on this thread, unless it has already started. All functions
/// of this crate that start or wait for something call this function.
pub(crate) fn start() {
    LIMIT.with_borrow_mut(|limit| {
        let name = || thread::current().name().unwrap_or("a test").to_owned();
        limit.get_or_insert_with(|| watch(name()));
    });
}

/// Restarts the time limit, for a test program that runs its tests itself.
pub fn restart(name: &str) {
    LIMIT.set(Some(watch(name.to_owned())));
}

/// Ends the process after [`TEST_TIMEOUT`], unless the sender is dropped earlier.
fn watch(name: String) -> Sender<()> {
    let (sender, receiver) = channel();
    thread::spawn(move || {
        if receiver.recv_timeout(TEST_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            // Do not use `eprintln`, because libtest captures it.
            let message = format!("\n{name} has run for {TEST_TIMEOUT:?}: the run ends here\n");
            let _closed = stderr().write_all(message.as_bytes());
            std::process::exit(EXIT_CODE);
        }
    });
    sender
}
