//! Starts a replica from its data directory.

use std::collections::BTreeMap;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{TrySendError, sync_channel};
use std::thread;
use std::time::Instant;

use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use trimtab_registry::replica::ReplicaId;

use super::config::ReplicaConfig;
use super::error::FatalError;
use super::handle::{CLIENT_WEIGHT_MAX, Handle, Inner, READS_MAX};
use super::membership::{Contact, cluster_id};
use super::message::{self, MessageError};
use super::snapshot_thread;
use super::status::Role;
use super::ticker::Ticker;
use crate::latency_histogram;
use crate::raft::apply_listener::ApplyListener;
use crate::raft::initial_state::{bootstrap_state, join_state};
use crate::raft::raft_loop::{RaftLoop, Shared};
use crate::raft::ready_handler::{Parts, ReadyHandler};
use crate::raft::request::{Input, RESERVED_SLOTS};
use crate::raft::storage::error::StorageError;
use crate::raft::storage::private_files::replace_file;
use crate::raft::storage::recovery::PersistedState;
use crate::raft::storage::store::Storage;
use crate::raft::transport::{Peers, QueueFull};
use crate::tasks::panic_message;

/// Input queue capacity. It exceeds the client request limit so that peer heartbeats get through
/// under any client load.
const INPUTS_MAX: usize = CLIENT_WEIGHT_MAX + RESERVED_SLOTS + INTERNAL_SLOTS;

/// Queue slots left for inputs that don't come from clients, such as peer messages.
const INTERNAL_SLOTS: usize = 1_024;

/// Marker file containing the [`FatalError::Diverged`] message.
///
/// The replica refuses to start while this file exists. Otherwise, a supervisor would keep
/// restarting the replica, and a snapshot from the leader would eventually overwrite the diverged
/// data.
const DIVERGED_FILE: &str = "diverged";

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Fatal(#[from] FatalError),
    #[error("failed to load the log: {0}; run the version that wrote it")]
    Log(#[from] MessageError),
    #[error("replica {id} cannot start: its data directory does not belong to a cluster yet")]
    NotBootstrapped { id: ReplicaId },
    #[error("{reason}. The replica won't start from this directory while {} exists", .file.display())]
    Diverged { reason: String, file: PathBuf },
    #[error("failed to start the Raft thread: {0}")]
    Thread(#[from] std::io::Error),
}

/// Starts the Raft thread from a data directory initialized by [`bootstrap`] or [`join`].
///
/// The listener receives the snapshot's registry before this returns, and later entries are applied
/// in the background. A sole voter becomes the leader immediately.
pub fn start<O: ApplyListener + Send + 'static>(
    config: ReplicaConfig,
    storage: Storage,
    peers: Peers,
    listener: O,
) -> Result<Handle, StartError> {
    let file = storage.path().join(DIVERGED_FILE);
    if let Ok(reason) = fs::read_to_string(&file) {
        return Err(StartError::Diverged { reason, file });
    }

    let identity = storage.identity();
    let persisted = storage.load()?.ok_or(StartError::NotBootstrapped {
        id: identity.replica(),
    })?;
    message::check_entries(&persisted)?;

    let (inputs, input_receiver) = sync_channel(INPUTS_MAX);
    let reports = inputs.clone();
    let streams = peers.open_streams(move |report| {
        match reports.try_send(Input::Report(report)) {
            Err(TrySendError::Full(_)) => Err(QueueFull),
            // A closed queue will never accept the report, so don't ask for a retry.
            Ok(()) | Err(TrySendError::Disconnected(_)) => Ok(()),
        }
    });

    let sync_times = storage.sync_times();
    let parts = Parts {
        store: storage,
        listener,
        transport: streams,
    };
    let ready_handler = ReadyHandler::start(&config, persisted, parts)?;
    let (status, status_receiver) = watch::channel(ready_handler.status());
    let registry = ready_handler.registry();

    // Compute how long the Raft thread can stall before peers could elect a new leader. Peers
    // measure the election timeout from the last heartbeat, which may have been sent a full
    // heartbeat interval before the stall, so subtract that interval.
    let stall_limit_ticks = config.election_ticks.saturating_sub(config.heartbeat_ticks);
    let stall_limit = config.tick_interval * u32::try_from(stall_limit_ticks).unwrap_or(u32::MAX);
    let shared = Arc::new(Shared::new(stall_limit));

    let stopped = CancellationToken::new();
    let (snapshots, snapshot_thread) = snapshot_thread::start(inputs.clone())?;
    let raft_loop = RaftLoop {
        ready_handler,
        inputs: input_receiver,
        snapshots,
        snapshot_thread,
        status,
        shared: Arc::clone(&shared),
        ticker: Ticker::new(config.tick_interval, Instant::now()),
    };

    let thread_stopped = stopped.clone();
    thread::Builder::new()
        .name("trimtab-consensus".to_owned())
        .spawn(move || {
            run(raft_loop);
            thread_stopped.cancel();
        })?;

    Ok(Handle::new(Inner {
        identity,
        inputs,
        status: status_receiver,
        registry,
        reads: Arc::new(Semaphore::new(READS_MAX)),
        peers,
        shared,
        stopped,
        health: watch::Sender::default(),
        sync_times,
        commit_seconds: latency_histogram::new(),
    }))
}

/// Runs the Raft loop to completion and publishes any fatal error.
///
/// The `raft` crate panics on invariant violations, so panics are reported as fatal errors too.
/// `Node::failed` returns the error, and `trimtab serve` then shuts down gracefully.
fn run<O: ApplyListener>(mut raft_loop: RaftLoop<O>) {
    let result = catch_unwind(AssertUnwindSafe(|| raft_loop.run()))
        .unwrap_or_else(|panic| Err(FatalError::Panicked(panic_message(panic.as_ref()))));

    if let Err(diverged @ FatalError::Diverged { .. }) = &result {
        let directory = raft_loop.ready_handler.parts().store.path();
        let file = directory.join(DIVERGED_FILE);
        if let Err(error) = replace_file(&file, diverged.to_string().as_bytes()) {
            tracing::warn!(%error, "failed to write the diverged marker file");
        }
    }

    let fatal = result.err().map(|error| error.to_string());
    if let Some(error) = &fatal {
        tracing::error!(error, "this replica has stopped");
    }

    raft_loop.status.send_modify(|status| {
        status.role = Role::Follower;
        status.leader_id = ReplicaId::NONE;
        status.is_caught_up_leader = false;
        status.fatal = fatal;
    });
    let final_status = raft_loop.status.borrow().clone();
    raft_loop.ready_handler.report_final_status(&final_status);
}

/// Initializes an empty data directory for a new cluster. Every initial member writes the same
/// state.
pub fn bootstrap(
    storage: &mut Storage,
    initial_members: &BTreeMap<ReplicaId, Contact>,
) -> Result<(), StartError> {
    initialize(
        storage,
        cluster_id(initial_members),
        bootstrap_state(initial_members),
    )
}

/// Initializes an empty data directory for a replica joining a running cluster, whose leader will
/// send it a snapshot.
pub fn join(storage: &mut Storage, cluster_id: u64) -> Result<(), StartError> {
    initialize(storage, cluster_id, join_state())
}

fn initialize(
    storage: &mut Storage,
    cluster_id: u64,
    state: PersistedState,
) -> Result<(), StartError> {
    storage.bootstrap(cluster_id, &state.snapshot, &state.hard_state)?;
    let path = storage.path().display();
    tracing::info!(cluster = format!("{cluster_id:016x}"), %path, "initialized a new replica");
    Ok(())
}
