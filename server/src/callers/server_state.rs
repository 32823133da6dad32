//! Wakes all watch streams on shutdown, health changes and revocations.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trimtab_tls::Revocations;

use crate::callers::views::notifier::Notifier;
use crate::raft::health::Health;

/// Replica state, stored in atomics because streams read it on every wakeup.
#[derive(Debug, Default)]
pub struct ServerState {
    is_isolated: AtomicBool,
    is_stopping: AtomicBool,
    streams: Mutex<Streams>,
}

#[derive(Debug, Default)]
struct Streams {
    next_id: u64,
    notifiers: BTreeMap<u64, Arc<Notifier>>,
}

/// A stream's subscription to state changes. Dropping it unsubscribes.
#[derive(Debug)]
pub(crate) struct Subscription {
    id: u64,
    server_state: Arc<ServerState>,
}

impl ServerState {
    /// Keeps the state up to date until shutdown, calling `on_change` whenever the replica becomes
    /// isolated or recovers.
    pub async fn run(
        self: Arc<ServerState>,
        mut health: watch::Receiver<Health>,
        mut revoked: Option<watch::Receiver<Revocations>>,
        stop: CancellationToken,
        on_change: impl Fn(),
    ) {
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                changed = health.changed() => if changed.is_err() {
                    break stop.cancelled().await;
                },
                Some(Ok(())) = async { Some(revoked.as_mut()?.changed().await) } => {}
            }

            let is_isolated = health.borrow_and_update().is_isolated();
            if self.is_isolated.swap(is_isolated, Ordering::AcqRel) != is_isolated {
                on_change();
            }
            self.notify_all();
        }

        self.is_stopping.store(true, Ordering::Release);
        self.notify_all();
    }

    /// Returns a cached [`Health::is_isolated`], which thousands of streams can read without
    /// locking.
    pub(crate) fn is_isolated(&self) -> bool {
        self.is_isolated.load(Ordering::Acquire)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    /// Wakes `notifier` when the state changes.
    pub(crate) fn subscribe(self: &Arc<ServerState>, notifier: &Arc<Notifier>) -> Subscription {
        let mut streams = self.lock_streams();
        let id = streams.next_id;
        streams.next_id += 1;
        streams.notifiers.insert(id, Arc::clone(notifier));
        Subscription {
            id,
            server_state: Arc::clone(self),
        }
    }

    fn notify_all(&self) {
        for notifier in self.lock_streams().notifiers.values() {
            notifier.wake();
        }
    }

    fn lock_streams(&self) -> MutexGuard<'_, Streams> {
        self.streams.lock()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.server_state.lock_streams().notifiers.remove(&self.id);
    }
}
