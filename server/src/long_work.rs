//! Runs CPU-heavy work (on the order of 100 ms) without stalling other tasks.

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

/// Runs `work` on the current thread. If the runtime is multithreaded, Tokio first moves this
/// thread's other tasks to another thread.
pub(crate) fn run<T>(work: impl FnOnce() -> T) -> T {
    let has_other_threads = Handle::try_current()
        .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if has_other_threads {
        block_in_place(work)
    } else {
        work()
    }
}

/// Like [`run`], but calls `work` directly unless `is_long` is set.
pub(crate) fn run_maybe_long<T>(is_long: bool, work: impl FnOnce() -> T) -> T {
    if is_long { run(work) } else { work() }
}
