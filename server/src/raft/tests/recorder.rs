//! A listener that records its calls, and a function that waits for a status.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use tokio::sync::watch;
use trimtab_registry::event::Event;
use trimtab_registry::state::Registry;

use super::super::handle::Handle;
use super::super::status::ConsensusStatus;
use crate::raft::apply_listener::ApplyListener;

/// Timeout of the tests. It is longer than any test takes on a busy machine.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A call of the listener.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum ListenerCall {
    Restored { instances: usize },
    Applied { events: usize, instances: usize },
    Role { leads: bool, leader: u64 },
}

/// Records the calls of the listener.
#[derive(Clone, Default)]
pub(super) struct Recorder {
    told: Arc<Mutex<Vec<ListenerCall>>>,
}

impl Recorder {
    pub(super) fn told(&self) -> Vec<ListenerCall> {
        self.told.lock().expect("not poisoned").clone()
    }

    /// Blocks the Raft thread at its next call of the listener, until something is sent on the
    /// returned channel.
    pub(super) fn hold_up(&self) -> SyncSender<()> {
        let (go_on, waits) = sync_channel(0);
        let (locked, is_locked) = sync_channel(0);
        let told = Arc::clone(&self.told);
        thread::spawn(move || {
            let _told = told.lock().expect("not poisoned");
            locked.send(()).expect("is waited for");
            let _ = waits.recv();
        });
        is_locked.recv().expect("is locked");
        go_on
    }

    fn note(&self, told: ListenerCall) {
        self.told.lock().expect("not poisoned").push(told);
    }
}

impl ApplyListener for Recorder {
    fn applied(&mut self, registry: &Registry, events: &[Event]) {
        self.note(ListenerCall::Applied {
            events: events.len(),
            instances: instances_in(registry),
        });
    }

    fn restored(&mut self, registry: &Registry) {
        self.note(ListenerCall::Restored {
            instances: instances_in(registry),
        });
    }

    fn role_changed(&mut self, status: &ConsensusStatus) {
        self.note(ListenerCall::Role {
            leads: status.is_leader(),
            leader: status.leader_id,
        });
    }
}

pub(super) fn instances_in(registry: &Registry) -> usize {
    let services = registry.services();
    services.map(|service| service.instances().len()).sum()
}

pub(super) fn instances(handle: &Handle) -> usize {
    instances_in(&handle.registry())
}

/// Waits until the status is as wanted, and returns it.
pub(super) async fn until(
    handle: &Handle,
    wanted: impl FnMut(&ConsensusStatus) -> bool,
) -> ConsensusStatus {
    let mut status: watch::Receiver<ConsensusStatus> = handle.status();
    let reached = tokio::time::timeout(WAIT_TIMEOUT, status.wait_for(wanted)).await;
    match reached {
        Ok(Ok(status)) => status.clone(),
        other => panic!("{other:?}"),
    }
}
