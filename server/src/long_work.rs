//! Runs work that can take 100 ms, without a delay for other tasks.

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

/// If `is_long`, Tokio first moves the other tasks of this thread to another thread.
pub(crate) fn run<T>(is_long: bool, work: impl FnOnce() -> T) -> T {
    let has_other_threads = || {
        let runtime = Handle::try_current();
        runtime.is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
    };
    if is_long && has_other_threads() {
        block_in_place(work)
    } else {
        work()
    }
}
