//! The callers of one service, and the order in which a change wakes them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use trimtab_registry::name::ServiceName;

use crate::callers::views::notifier::Notifier;

/// Number of callers that are woken at once. Each other request waits for the updates of so many.
const WAKE_BATCH: usize = 64;

/// The position of a listener: the port of its client, and a number. So the callers of one
/// connection are woken together, and their updates need one system call.
pub(super) type Position = (u16, u64);

/// The callers of a service.
#[derive(Debug, Default)]
pub(super) struct Listeners {
    next: u64,
    by_position: BTreeMap<Position, Arc<Listener>>,
    /// `None` if all were woken since the last change.
    pass: Option<Pass>,
}

/// One pass over the listeners of a service. All changes during it cause one more pass. So each
/// caller gets a change within the time of one pass, however fast the service changes.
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
    /// Whether it was notified and has not read the view yet.
    is_notified: AtomicBool,
}

// === impl Listeners ===

impl Listeners {
    pub(super) fn add(&mut self, listener: Arc<Listener>) -> Position {
        let position = (listener.notifier.port, self.next);
        self.next += 1;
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

    /// Records a change of the service. Returns whether it begins a pass.
    pub(super) fn changed(&mut self) -> bool {
        if let Some(pass) = &mut self.pass {
            pass.needs_rerun |= pass.next > Position::default();
            return false;
        }
        self.pass = (!self.by_position.is_empty()).then(Pass::default);
        self.pass.is_some()
    }

    /// Wakes the next listeners of the pass. Returns whether there are more.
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

    /// The caller reads the view now, so the next change must notify it.
    pub(super) fn rearm(&self) {
        self.is_notified.swap(false, Ordering::AcqRel);
    }

    /// Notifies the caller once until it reads the view.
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
        assert!(!listeners.changed(), "no listener, no pass");
        let notifier = Arc::default();
        for _ in 0..3 * WAKE_BATCH {
            listeners.add(Arc::new(Listener::new(&service, &notifier)));
        }
        // Reads the notifications, and returns their number.
        let read = |listeners: &Listeners| {
            listeners
                .by_position
                .values()
                .for_each(|listener| listener.rearm());
            std::iter::from_fn(|| notifier.pop()).count()
        };
        assert!(listeners.changed());
        assert!(listeners.wake_batch());
        assert_eq!(read(&listeners), WAKE_BATCH);
        for _ in 0..100 {
            assert!(!listeners.changed());
        }
        let batches = (1..100).find(|_| !listeners.wake_batch());
        assert_eq!((batches, read(&listeners)), (Some(2 + 3), 3 * WAKE_BATCH));
        assert!(listeners.changed());
    }
}
