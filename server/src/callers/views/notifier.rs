//! Per-stream change notifications.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::task::Context;

use futures_util::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use trimtab_registry::name::ServiceName;

/// Wakes a watch stream's task and tells it which services changed, so the task doesn't have to
/// check every subscription.
#[derive(Debug, Default)]
pub struct Notifier {
    waker: AtomicWaker,
    /// The client's port, which is the same for all streams on a connection.
    pub(super) port: u16,
    /// Changed services, oldest first. Each appears at most once.
    queue: Mutex<VecDeque<ServiceName>>,
}

impl Notifier {
    /// Creates a notifier for a stream from `client`.
    pub fn new(client: SocketAddr) -> Notifier {
        Notifier {
            port: client.port(),
            ..Notifier::default()
        }
    }

    pub fn wake(&self) {
        self.waker.wake();
    }

    /// Queues a changed service and wakes the task.
    pub fn notify(&self, service: &ServiceName) {
        self.lock_queue().push_back(service.clone());
        self.waker.wake();
    }

    /// Registers the task to wake.
    pub fn set_waker(&self, context: &Context<'_>) {
        self.waker.register(context.waker());
    }

    /// Dequeues the next changed service.
    pub fn pop(&self) -> Option<ServiceName> {
        self.lock_queue().pop_front()
    }

    pub fn has_more(&self) -> bool {
        !self.lock_queue().is_empty()
    }

    pub fn forget(&self, service: &ServiceName) {
        let mut queue = self.lock_queue();
        queue.retain(|queued| queued != service);
        if queue.is_empty() {
            queue.shrink_to_fit();
        }
    }

    fn lock_queue(&self) -> MutexGuard<'_, VecDeque<ServiceName>> {
        self.queue.lock()
    }
}
