//! Counts the connections of this process to instances. Each needs a file descriptor, and the process has a limited number.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::open_files::FILES;

static OPEN: AtomicUsize = AtomicUsize::new(0);

/// The number of connections above which endpoints get no additional ones: a quarter of [`FILES`]. The other services
/// and the callers of this process need files too.
pub(crate) static CONNECTIONS_MAX: LazyLock<usize> = LazyLock::new(|| (*FILES / 4).max(1));

/// Whether this process has so many connections that additional ones could use up its files.
pub(crate) fn are_too_many() -> bool {
    OPEN.load(Ordering::Relaxed) >= *CONNECTIONS_MAX
}

/// Counts one connection until it is dropped.
#[derive(Debug)]
pub(crate) struct Counted(());

impl Counted {
    pub(crate) fn new() -> Self {
        OPEN.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        OPEN.fetch_sub(1, Ordering::Relaxed);
    }
}
