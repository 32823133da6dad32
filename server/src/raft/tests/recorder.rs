//! Test helpers for recording listener callbacks and waiting for a status.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use tokio::sync::watch;
use trimtab_registry::event::Event;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::state::Registry;

use super::super::handle::Handle;
use super::super::status::ConsensusStatus;
use crate::raft::apply_listener::ApplyListener;

/// A timeout generous enough for a busy machine.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A recorded listener callback.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum ListenerCall {
    Restored { instances: usize },
    Applied { events: usize, instances: usize },
    Role { is_leader: bool, leader: ReplicaId },
}

/// A listener that records its callbacks.
#[derive(Clone, Default)]
pub(super) struct Recorder {
    calls: Arc<Mutex<Vec<ListenerCall>>>,
}

impl Recorder {
    pub(super) fn calls(&self) -> Vec<ListenerCall> {
        self.calls.lock().expect("not poisoned").clone()
    }

    /// Blocks the Raft thread in its next listener callback until the returned channel is signaled.
    pub(super) fn block(&self) -> SyncSender<()> {
        let (resume, resumed) = sync_channel(0);
        let (locked, is_locked) = sync_channel(0);
        let calls = Arc::clone(&self.calls);
        thread::spawn(move || {
            let _calls = calls.lock().expect("not poisoned");
            locked.send(()).expect("is waited for");
            let _ = resumed.recv();
        });
        is_locked.recv().expect("is locked");
        resume
    }

    fn record(&self, calls: ListenerCall) {
        self.calls.lock().expect("not poisoned").push(calls);
    }
}

impl ApplyListener for Recorder {
    fn applied(&mut self, registry: &Registry, events: &[Event]) {
        self.record(ListenerCall::Applied {
            events: events.len(),
            instances: instances_in(registry),
        });
    }

    fn restored(&mut self, registry: &Registry) {
        self.record(ListenerCall::Restored {
            instances: instances_in(registry),
        });
    }

    fn role_changed(&mut self, status: &ConsensusStatus) {
        self.record(ListenerCall::Role {
            is_leader: status.is_leader(),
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

/// Waits for a status that satisfies `condition` and returns it.
pub(super) async fn wait_for_status(
    handle: &Handle,
    condition: impl FnMut(&ConsensusStatus) -> bool,
) -> ConsensusStatus {
    let mut status: watch::Receiver<ConsensusStatus> = handle.status();
    let reached = tokio::time::timeout(WAIT_TIMEOUT, status.wait_for(condition)).await;
    match reached {
        Ok(Ok(status)) => status.clone(),
        other => panic!("{other:?}"),
    }
}
