//! Wakes a service's subscribers in batches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use trimtab_registry::name::ServiceName;

use crate::callers::views::notifier::Notifier;

/// The number of callers to wake at a time. This limits how many updates can be queued ahead of an
/// unrelated request.
const WAKE_BATCH: usize = 64;

/// A listener's sort key. Sorting by the client's port first wakes a connection's streams together,
/// so their updates can share a system call.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Position {
    port: u16,
    sequence: u64,
}

/// A service's subscribers.
#[derive(Debug, Default)]
pub(super) struct Listeners {
    /// The sequence number for the next listener.
    next_sequence: u64,
    by_position: BTreeMap<Position, Arc<Listener>>,
    /// The pass in progress, or `None` if every listener has been woken since the last change.
    pass: Option<Pass>,
}

/// One pass over a service's listeners.
///
/// Changes that arrive mid-pass are coalesced into a single rerun, so every caller sees a change
/// within one pass's duration, however often the service changes.
#[derive(Debug, Default)]
struct Pass {
    /// The next listener to wake.
    next: Position,
    /// Whether the service has changed since the first listeners were woken.
    needs_rerun: bool,
}

#[derive(Debug)]
pub(super) struct Listener {
    notifier: Arc<Notifier>,
    pub(super) service: ServiceName,
    /// Whether the listener has been notified but hasn't read the view yet.
    is_notified: AtomicBool,
}

// === impl Listeners ===

impl Listeners {
    pub(super) fn add(&mut self, listener: Arc<Listener>) -> Position {
        let position = Position {
            port: listener.notifier.port,
            sequence: self.next_sequence,
        };
        self.next_sequence += 1;
        self.by_position.insert(position, listener);
        position
    }

    pub(super) fn remove(&mut self, position: Position) {
        self.by_position.remove(&position);
    }

    pub(super) fn len(&self) -> usize {
        self.by_position.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_position.is_empty()
    }

    /// Records a service change. Returns `true` if this starts a new pass over the listeners.
    pub(super) fn record_change(&mut self) -> bool {
        if let Some(pass) = &mut self.pass {
            pass.needs_rerun |= pass.next > Position::default();
            return false;
        }
        if self.is_empty() {
            return false;
        }

        self.pass = Some(Pass::default());
        true
    }

    /// Wakes the next batch of listeners. Returns `true` if more remain.
    pub(super) fn wake_batch(&mut self) -> bool {
        let Some(pass) = self.pass.take() else {
            return false;
        };

        let mut rest = self.by_position.range(pass.next..);
        for (_, listener) in rest.by_ref().take(WAKE_BATCH) {
            listener.notify();
        }

        self.pass = match rest.next() {
            Some((&next, _)) => Some(Pass { next, ..pass }),
            None => pass.needs_rerun.then(Pass::default),
        };
        self.pass.is_some()
    }
}

// === impl Listener ===

impl Listener {
    pub(super) fn new(service: &ServiceName, notifier: &Arc<Notifier>) -> Listener {
        Listener {
            notifier: Arc::clone(notifier),
            service: service.clone(),
            is_notified: AtomicBool::new(false),
        }
    }

    /// Re-enables notifications. Call this just before reading the view.
    pub(super) fn rearm(&self) {
        self.is_notified.swap(false, Ordering::AcqRel);
    }

    /// Notifies the caller, unless a notification is already pending.
    pub(super) fn notify(&self) {
        if !self.is_notified.swap(true, Ordering::AcqRel) {
            self.notifier.notify(&self.service);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_changes_during_a_pass_cause_one_more_pass() {
        let service = ServiceName::parse("catalog").expect("valid");
        let mut listeners = Listeners::default();
        assert!(!listeners.record_change(), "no listener, no pass");
        let notifier = Arc::default();
        for _ in 0..3 * WAKE_BATCH {
            listeners.add(Arc::new(Listener::new(&service, &notifier)));
        }
        // Drains and counts the notifications.
        let read = |listeners: &Listeners| {
            listeners
                .by_position
                .values()
                .for_each(|listener| listener.rearm());
            std::iter::from_fn(|| notifier.pop()).count()
        };
        assert!(listeners.record_change());
        assert!(listeners.wake_batch());
        assert_eq!(read(&listeners), WAKE_BATCH);
        for _ in 0..100 {
            assert!(!listeners.record_change());
        }
        let batches = (1..100).find(|_| !listeners.wake_batch());
        assert_eq!((batches, read(&listeners)), (Some(2 + 3), 3 * WAKE_BATCH));
        assert!(listeners.record_change());
    }
}
