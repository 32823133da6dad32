//! Counts the connections of this process to instances. Each needs a file descriptor, and the
//! process has a limited number.

use std::collections::VecDeque;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::open_files::FILE_LIMIT;

static OPEN: AtomicUsize = AtomicUsize::new(0);

/// The number of connections above which endpoints get no additional ones: a quarter of [`FILE_LIMIT`].
/// The other services and the callers of this process need files too.
pub(crate) static CONNECTIONS_MAX: LazyLock<usize> = LazyLock::new(|| (*FILE_LIMIT / 4).max(1));

/// Whether this process has so many connections that additional ones could use up its files.
pub(crate) fn is_at_soft_limit() -> bool {
    OPEN.load(Ordering::Relaxed) >= *CONNECTIONS_MAX
}

/// Whether connections to instances use half of the files of this process.
pub(crate) fn is_at_hard_limit() -> bool {
    OPEN.load(Ordering::Relaxed) >= CONNECTIONS_MAX.saturating_mul(2)
}

/// Counts one connection until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionGuard(());

impl ConnectionGuard {
    pub(crate) fn new() -> Self {
        OPEN.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        OPEN.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The endpoints of a service that take no more calls, and wait for their last answers. A service
/// could otherwise use up the files of its callers: it answers no call, and registers ever new
/// addresses.
#[derive(Debug)]
pub(crate) struct ClosedEndpoints {
    max: usize,
    /// One sender for each endpoint, the oldest first. Some of these endpoints have ended already.
    waiting: Mutex<VecDeque<oneshot::Sender<()>>>,
}

impl ClosedEndpoints {
    pub(crate) fn new(max: usize) -> Self {
        let waiting = Mutex::default();
        Self { max, waiting }
    }

    /// Adds an endpoint. The receiver returns when it must end its calls, because too many newer
    /// endpoints wait.
    pub(crate) fn add(&self) -> oneshot::Receiver<()> {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= self.max.min(waiting.capacity()) {
            waiting.retain(|end| !end.is_closed());
        }
        if waiting.len() >= self.max {
            waiting.pop_front();
        }

        let (end, ended) = oneshot::channel();
        waiting.push_back(end);
        ended
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn oldest_closed_endpoint_ends_only_when_too_many_still_wait() {
        let closed = ClosedEndpoints::new(2);
        let mut oldest = closed.add();
        (0..10).for_each(|_| drop(closed.add()));
        let _second = closed.add();
        assert_eq!(oldest.try_recv(), Err(TryRecvError::Empty));
        let _third = closed.add();
        assert_eq!(oldest.try_recv(), Err(TryRecvError::Closed));
    }
}
