//! Process-wide connection limits that guard against running out of file descriptors.

use std::collections::VecDeque;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::open_files::FILE_LIMIT;

static OPEN: AtomicUsize = AtomicUsize::new(0);

/// Soft limit on outgoing connections, above which endpoints get no extra ones.
///
/// Using a quarter of [`FILE_LIMIT`] leaves descriptors for other services and incoming
/// connections.
pub(crate) static CONNECTIONS_MAX: LazyLock<usize> = LazyLock::new(|| (*FILE_LIMIT / 4).max(1));

/// Returns `true` if outgoing connections use at least a quarter of the file descriptor limit.
pub(crate) fn is_at_soft_limit() -> bool {
    OPEN.load(Ordering::Relaxed) >= *CONNECTIONS_MAX
}

/// Returns `true` if outgoing connections use at least half of the file descriptor limit.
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

/// Limits how many of a service's removed endpoints can still have requests in flight.
///
/// Without a limit, a service could exhaust its callers' file descriptors by continually
/// registering new addresses and never responding.
#[derive(Debug)]
pub(crate) struct ClosedEndpoints {
    max: usize,
    /// One sender per endpoint, oldest first. May include endpoints that have already finished.
    waiting: Mutex<VecDeque<oneshot::Sender<()>>>,
}

impl ClosedEndpoints {
    pub(crate) fn new(max: usize) -> Self {
        let waiting = Mutex::default();
        Self { max, waiting }
    }

    /// Adds an endpoint. The receiver resolves if the endpoint is evicted and must abort its
    /// requests.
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
    fn oldest_closed_endpoint_is_evicted_only_at_the_limit() {
        let closed = ClosedEndpoints::new(2);
        let mut oldest = closed.add();
        (0..10).for_each(|_| drop(closed.add()));
        let _second = closed.add();
        assert_eq!(oldest.try_recv(), Err(TryRecvError::Empty));
        let _third = closed.add();
        assert_eq!(oldest.try_recv(), Err(TryRecvError::Closed));
    }
}
