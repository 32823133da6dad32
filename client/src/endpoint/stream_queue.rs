//! Wakes waiting requests one at a time as HTTP/2 streams become free.
//!
//! A request can't use just any endpoint, because it's usually pinned to a group. An endpoint with
//! a free stream therefore makes an [`Offer`] to the request that has waited longest. That request
//! tries to pick an endpoint, and passes the offer on if this one still has a free stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;
use trimtab_client_core::balance::endpoint_stats::EndpointStats;

/// The position of an offer that every waiting request has seen.
const END: u64 = u64::MAX;

/// A service's waiting requests, in order of arrival.
#[derive(Debug, Default)]
pub(crate) struct StreamQueue {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    waiters: BTreeMap<u64, Waiter>,
    next_position: u64,
}

#[derive(Debug)]
struct Waiter {
    wake: Arc<Notify>,
    /// The offer that woke this request, until it next tries to pick.
    offer: Option<Arc<Offer>>,
}

/// Offers one endpoint's free streams to the queue.
#[derive(Debug)]
pub(crate) struct Offer {
    queue: Arc<StreamQueue>,
    stats: Arc<EndpointStats>,
    /// The first position that hasn't seen the offer. Only changes while the queue is locked.
    position: AtomicU64,
}

/// A request's place in the queue, which it leaves on drop.
#[derive(Debug)]
pub(crate) struct Ticket<'a> {
    queue: &'a StreamQueue,
    position: u64,
    wake: Arc<Notify>,
}

// === impl StreamQueue ===

impl StreamQueue {
    pub(crate) fn join(&self) -> Ticket<'_> {
        let wake = Arc::new(Notify::new());
        let waiter = Waiter {
            wake: Arc::clone(&wake),
            offer: None,
        };

        let mut state = self.state.lock();
        let position = state.next_position;
        state.next_position += 1;
        state.waiters.insert(position, waiter);

        Ticket {
            queue: self,
            position,
            wake,
        }
    }
}

// === impl Offer ===

impl Offer {
    pub(crate) fn new(queue: Arc<StreamQueue>, stats: Arc<EndpointStats>) -> Self {
        Self {
            queue,
            stats,
            position: AtomicU64::new(END),
        }
    }

    /// Wakes the first request in the queue. Call this when a full endpoint frees a stream.
    pub(crate) fn restart(self: &Arc<Self>) {
        self.wake_from(&mut self.queue.state.lock(), 0);
    }

    /// Wakes the next request, if the endpoint has a free stream.
    pub(crate) fn advance(self: &Arc<Self>) {
        // This runs whenever a request completes, so avoid the lock in the common case.
        if self.position.load(Ordering::Relaxed) == END || !self.stats.is_available() {
            return;
        }

        let mut state = self.queue.state.lock();
        self.wake_from(&mut state, self.position.load(Ordering::Relaxed));
    }

    fn wake_from(self: &Arc<Self>, state: &mut State, start: u64) {
        // A request that holds an offer is about to pick anyway, and will find this stream too.
        let mut waiters = state.waiters.range_mut(start..);
        let Some((position, waiter)) = waiters.find(|(_, waiter)| waiter.offer.is_none()) else {
            self.position.store(END, Ordering::Relaxed);
            return;
        };

        self.position.store(position + 1, Ordering::Relaxed);
        waiter.offer = Some(Arc::clone(self));
        waiter.wake.notify_one();
    }
}

// === impl Ticket ===

impl Ticket<'_> {
    /// Waits for an offer, and returns immediately if one has arrived since the last wait.
    pub(crate) async fn offered(&self) {
        self.wake.notified().await;
    }

    /// Runs `pick`, then passes on any offer that this request was holding.
    pub(crate) fn take_turn<T>(&self, pick: impl FnOnce() -> T) -> T {
        let mut state = self.queue.state.lock();
        let waiter = state.waiters.get_mut(&self.position);
        let offer = waiter.and_then(|waiter| waiter.offer.take());
        drop(state);

        let picked = pick();
        if let Some(offer) = offer {
            offer.advance();
        }
        picked
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let waiter = self.queue.state.lock().waiters.remove(&self.position);
        if let Some(offer) = waiter.and_then(|waiter| waiter.offer) {
            offer.advance();
        }
    }
}
