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
use super::handle::{CALLER_INPUTS_MAX, Handle, Inner, READS_MAX};
use super::membership::{Member, cluster_id};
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
use crate::raft::transport::Peers;
use crate::tasks::panic_message;

/// Maximum number of inputs in the queue. Part of it is reserved for other replicas, so that
/// heartbeats get through whatever the number of callers.
const INPUTS_MAX: usize = CALLER_INPUTS_MAX + RESERVED_SLOTS + 1_024;

/// The file in the data directory with the message of [`FatalError::Diverged`]. It prevents the
/// next start. Otherwise a supervisor would restart the replica until a snapshot of the leader
/// replaces its data.
const DIVERGED_FILE: &str = "diverged";

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Fatal(#[from] FatalError),
    #[error("the log cannot be used: {0}; run the version that wrote it")]
    Log(#[from] MessageError),
    #[error("replica {id} cannot start: its data directory belongs to no cluster yet")]
    NotBootstrapped { id: ReplicaId },
    #[error("{reason}. It does not start from this directory while {} exists", .file.display())]
    Diverged { reason: String, file: PathBuf },
    #[error("cannot start the Raft thread: {0}")]
    Thread(#[from] std::io::Error),
}

/// Starts a replica from its data directory, after [`found`] or [`join`] have initialized it. The
/// listener gets the registry of the snapshot before this returns. The thread applies the entries
/// after it. A replica without other voters leads at once.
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
    let saved = storage.load()?.ok_or(StartError::NotBootstrapped {
        id: identity.replica(),
    })?;
    message::check_entries(&saved)?;

    let (inputs, input_receiver) = sync_channel(INPUTS_MAX);
    let reports = inputs.clone();
    let streams = peers.open_streams(move |report| {
        let queued = reports.try_send(Input::Report(report));
        // Only a report that met a full queue is worth repeating. A closed queue will never take
        // it.
        !matches!(queued, Err(TrySendError::Full(_)))
    });

    let sync_times = storage.sync_times();
    let parts = Parts {
        store: storage,
        listener,
        transport: streams,
    };
    let ready_handler = ReadyHandler::start(&config, saved, parts)?;
    let (status, status_receiver) = watch::channel(ready_handler.status());
    let registry = ready_handler.registry();

    // A stall must be detected before the others can elect a new leader. They wait an election
    // timeout after the last heartbeat, which may have been sent one heartbeat interval before the
    // stall began.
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

    let ended = stopped.clone();
    thread::Builder::new()
        .name("trimtab-consensus".to_owned())
        .spawn(move || {
            run(raft_loop);
            ended.cancel();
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

/// Runs the loop to its end and publishes the reason. The Raft library panics at a broken
/// invariant, so a panic is published like any other fatal error. `Node::failed` returns that
/// error, and `trimtab serve` then shuts the replica down in order and exits.
fn run<O: ApplyListener>(mut raft_loop: RaftLoop<O>) {
    let ended = catch_unwind(AssertUnwindSafe(|| raft_loop.run()))
        .unwrap_or_else(|panic| Err(FatalError::Panicked(panic_message(panic.as_ref()))));

    if let Err(diverged @ FatalError::Diverged { .. }) = &ended {
        let directory = raft_loop.ready_handler.parts().store.path();
        let file = directory.join(DIVERGED_FILE);
        if let Err(error) = replace_file(&file, diverged.to_string().as_bytes()) {
            tracing::warn!(%error, "cannot write to the data directory");
        }
    }

    let fatal = ended.err().map(|error| error.to_string());
    if let Some(error) = &fatal {
        tracing::error!(error, "this replica has stopped");
    }

    raft_loop.status.send_modify(|status| {
        status.role = Role::Follower;
        status.leader_id = ReplicaId::NONE;
        status.is_caught_up_leader = false;
        status.fatal = fatal;
    });
    let last = raft_loop.status.borrow().clone();
    raft_loop.ready_handler.ended(&last);
}

/// Initializes an empty data directory for a founder of a new cluster. All founders write the same
/// state.
pub fn bootstrap(
    storage: &mut Storage,
    initial_members: &BTreeMap<ReplicaId, Member>,
) -> Result<(), StartError> {
    initialize(
        storage,
        cluster_id(initial_members),
        bootstrap_state(initial_members),
    )
}

/// Initializes an empty data directory for a replica that was added to a running cluster. The
/// leader sends it a snapshot.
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
    tracing::info!(cluster = format!("{cluster_id:016x}"), %path, "new replica");
    Ok(())
}
