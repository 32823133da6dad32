//! Runs CPU-heavy work (on the order of 100 ms) without stalling other tasks.

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

/// Runs `work` on the current thread. If `is_long` is set and the runtime is multithreaded, Tokio
/// first moves this thread's other tasks to another thread.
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
