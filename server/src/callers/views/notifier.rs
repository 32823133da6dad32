//! Wakes the task of one watch stream, and queues which services changed.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::task::Context;

use futures_util::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use trimtab_registry::name::ServiceName;

/// Wakes the task of a watch stream and lists the services that changed. So the cost depends on the
/// number of changes, not of subscriptions.
#[derive(Debug, Default)]
pub struct Notifier {
    waker: AtomicWaker,
    /// The port of the client. All streams of a connection have the same one.
    pub(super) port: u16,
    /// Services that changed, the oldest change first. Each is in the list once.
    due: Mutex<VecDeque<ServiceName>>,
}

impl Notifier {
    /// Creates the notifier for a stream of the client at this address.
    pub fn new(client: SocketAddr) -> Notifier {
        Notifier {
            port: client.port(),
            ..Notifier::default()
        }
    }

    pub fn wake(&self) {
        self.waker.wake();
    }

    /// Adds a service that has changed, and wakes the task.
    pub fn notify(&self, service: &ServiceName) {
        self.due().push_back(service.clone());
        self.waker.wake();
    }

    /// Sets the task to wake.
    pub fn set_waker(&self, context: &Context<'_>) {
        self.waker.register(context.waker());
    }

    /// The service with the oldest change.
    pub fn pop(&self) -> Option<ServiceName> {
        self.due().pop_front()
    }

    pub fn has_more(&self) -> bool {
        !self.due().is_empty()
    }

    pub fn forget(&self, service: &ServiceName) {
        let mut due = self.due();
        due.retain(|due| due != service);
        if due.is_empty() {
            due.shrink_to_fit();
        }
    }

    fn due(&self) -> MutexGuard<'_, VecDeque<ServiceName>> {
        self.due.lock()
    }
}
