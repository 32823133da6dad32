//! Process-wide connection limits that guard against running out of file descriptors.

use std::collections::VecDeque;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::open_files::FILE_LIMIT;

/// The number of outgoing connections across all clients in this process.
static OPEN_CONNECTIONS: AtomicUsize = AtomicUsize::new(0);

/// Soft limit on outgoing connections, above which endpoints get no additional connections.
///
/// Using a quarter of [`FILE_LIMIT`] leaves descriptors for other services and incoming
/// connections.
pub(crate) static CONNECTIONS_SOFT_LIMIT: LazyLock<usize> =
    LazyLock::new(|| (*FILE_LIMIT / 4).max(1));

/// Returns `true` if outgoing connections use at least a quarter of the file descriptor limit.
pub(crate) fn is_at_soft_limit() -> bool {
    OPEN_CONNECTIONS.load(Ordering::Relaxed) >= *CONNECTIONS_SOFT_LIMIT
}

/// Returns `true` if outgoing connections use at least half of the file descriptor limit.
pub(crate) fn is_at_hard_limit() -> bool {
    OPEN_CONNECTIONS.load(Ordering::Relaxed) >= CONNECTIONS_SOFT_LIMIT.saturating_mul(2)
}

/// Counts a connection toward the process-wide limits until the guard is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionGuard(());

impl ConnectionGuard {
    pub(crate) fn new() -> Self {
        OPEN_CONNECTIONS.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        OPEN_CONNECTIONS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Limits how many of a service's removed endpoints can still have requests in flight.
///
/// Without a limit, a service could exhaust its callers' file descriptors by continually
/// registering new addresses and never responding.
#[derive(Debug)]
pub(crate) struct DrainingEndpoints {
    max: usize,
    /// Each endpoint's eviction signal, oldest first. Dropping a sender evicts its endpoint. May
    /// include endpoints that have already finished draining.
    evict_txs: Mutex<VecDeque<oneshot::Sender<()>>>,
}

impl DrainingEndpoints {
    pub(crate) fn new(max: usize) -> Self {
        let evict_txs = Mutex::default();
        Self { max, evict_txs }
    }

    /// Starts tracking a draining endpoint. The returned receiver resolves if the endpoint is
    /// evicted, and the endpoint must then abort its requests.
    pub(crate) fn add(&self) -> oneshot::Receiver<()> {
        let mut evict_txs = self.evict_txs.lock();
        // Pruning finished endpoints scans the whole queue. To amortize that cost, only prune when
        // the queue has reached `max` or is about to reallocate.
        if evict_txs.len() >= self.max.min(evict_txs.capacity()) {
            evict_txs.retain(|evict_tx| !evict_tx.is_closed());
        }
        if evict_txs.len() >= self.max {
            // Dropping the sender evicts the oldest endpoint.
            evict_txs.pop_front();
        }

        let (evict_tx, evict_rx) = oneshot::channel();
        evict_txs.push_back(evict_tx);
        evict_rx
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn oldest_draining_endpoint_is_evicted_only_at_the_limit() {
        let draining = DrainingEndpoints::new(2);
        let mut oldest = draining.add();
        (0..10).for_each(|_| drop(draining.add()));
        let _second = draining.add();
        assert_eq!(oldest.try_recv(), Err(TryRecvError::Empty));
        let _third = draining.add();
        assert_eq!(oldest.try_recv(), Err(TryRecvError::Closed));
    }
}
