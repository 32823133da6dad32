//! Schedules background snapshot tasks and handles their results.
//!
//! The Raft thread only clones the registry, which is practically free, and doesn't wait for a task
//! to finish. Encoding is the slow part: one million instances across 5,000 services take 0.8 s and
//! produce 44 MB (release build, small machine).
//!
//! The snapshot file is written first. The snapshot then takes effect when the write-ahead log
//! references the file, and only after that are earlier entries discarded. A crash at any point
//! therefore leaves a snapshot and all the entries that follow it.
//!
//! For the same reason, failing to write the file leaves the log intact, so the replica keeps
//! running and retries with backoff.

use std::collections::VecDeque;
use std::time::Duration;

use raft::SnapshotStatus;
use raft::eraftpb::Message;
use trimtab_registry::replica::ReplicaId;

use super::super::error::FatalError;
use super::super::snapshot::{SnapshotTask, SnapshotTaskDone, SnapshotWork, SnapshotWorkDone};
use super::ReadyHandler;
use crate::raft::apply_listener::ApplyListener;
use crate::raft::config::ticks_in;
use crate::raft::ready::Compaction;
use crate::raft::storage::error::StorageError;
use crate::raft::storage::records::SnapshotFile;
use crate::raft::traits::{ReplicaStorage, Transport};

/// Backoff bounds for retrying a failed write. Each attempt may encode the entire registry.
const RETRY_TICKS_MIN: usize = ticks_in(Duration::from_secs(1));
const RETRY_TICKS_MAX: usize = ticks_in(Duration::from_secs(30));

/// Running and queued snapshot work.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// Number of tasks started so far.
    tasks_started: u64,
    /// The running task's sequence number.
    running_task: Option<u64>,
    /// A finished task's result, to be handled at the end of the round.
    done: Option<SnapshotTaskDone>,
    /// Messages waiting for their snapshot data to be read from disk.
    unsent_messages: VecDeque<Message>,
    /// Why the last write failed, or `None` if it succeeded.
    pub(super) write_error: Option<String>,
    /// The backoff that followed the last write, or 0 if it succeeded.
    backoff_ticks: usize,
    ticks_until_retry: usize,
}

impl Snapshots {
    pub(super) fn tick(&mut self) {
        self.ticks_until_retry = self.ticks_until_retry.saturating_sub(1);
    }

    fn record_write_error(&mut self, error: &StorageError) {
        tracing::error!(%error, "failed to take a snapshot, so the log can't be compacted");
        self.write_error = Some(error.to_string());
        self.backoff_ticks = (self.backoff_ticks * 2).clamp(RETRY_TICKS_MIN, RETRY_TICKS_MAX);
        self.ticks_until_retry = self.backoff_ticks;
    }

    /// Records a task's result, unless the task was abandoned.
    pub(super) fn record_result(&mut self, done: SnapshotTaskDone) {
        if self.running_task == Some(done.number) {
            self.running_task = None;
            self.done = Some(done);
        }
    }

    /// Queues a message to be sent once its snapshot data has been read.
    pub(super) fn queue_message(&mut self, message: Message) {
        self.unsent_messages.push_back(message);
    }

    /// Abandons the running task, any unsent messages and any pending retry. Task numbering
    /// continues, so that a late result from the abandoned task isn't attributed to a new task.
    pub(super) fn abandon(&mut self) {
        *self = Self {
            tasks_started: self.tasks_started,
            ..Self::default()
        };
    }
}

impl<S: ReplicaStorage, O: ApplyListener, C: Transport> ReadyHandler<S, O, C> {
    /// Returns the next task, if one is due and none is running.
    ///
    /// The task can run on any thread. Pass its result back as
    /// [`crate::raft::request::Input::Snapshot`].
    pub fn due_snapshot_task(&mut self) -> Option<SnapshotTask> {
        if self.halted.is_some() || self.snapshots.running_task.is_some() {
            return None;
        }
        let work = match self.pop_unsent() {
            Some((message, file)) => SnapshotWork::Read(Box::new(message), file),
            None if self.snapshots.ticks_until_retry > 0 => return None,
            None => SnapshotWork::Write(self.replica.due_snapshot()?),
        };

        self.snapshots.tasks_started += 1;
        self.snapshots.running_task = Some(self.snapshots.tasks_started);
        Some(SnapshotTask {
            number: self.snapshots.tasks_started,
            files: self.parts.store.storage().snapshot_files(),
            work,
        })
    }

    /// Returns whether a task's result is still outstanding.
    pub(in crate::raft) fn is_snapshot_task_running(&self) -> bool {
        self.snapshots.running_task.is_some()
    }

    /// Returns a task that snapshots everything applied so far, for use during shutdown.
    pub(in crate::raft) fn final_snapshot_task(&mut self) -> Option<SnapshotTask> {
        while let Some(message) = self.snapshots.unsent_messages.pop_front() {
            self.replica
                .report_snapshot(ReplicaId(message.to), SnapshotStatus::Failure);
        }

        // There won't be another chance, so skip the backoff.
        self.snapshots.ticks_until_retry = 0;
        self.replica.request_final_snapshot();
        self.due_snapshot_task()
    }

    /// Returns the next queued snapshot message and the file containing its data.
    fn pop_unsent(&mut self) -> Option<(Message, SnapshotFile)> {
        while let Some(message) = self.snapshots.unsent_messages.pop_front() {
            let index = message.get_snapshot().get_metadata().index;
            let latest = self.parts.store.storage().latest_snapshot();
            match latest.filter(|latest| latest.index() == index) {
                Some(file) => return Some((message, file.clone())),
                // The snapshot has been superseded. Report a failed transfer so that Raft retries
                // with the newer one.
                None => self
                    .replica
                    .report_snapshot(ReplicaId(message.to), SnapshotStatus::Failure),
            }
        }
        None
    }

    /// Handles the finished task's result, if there is one.
    pub(super) fn finish_snapshot_task(&mut self) -> Result<(), FatalError> {
        let Some(done) = self.snapshots.done.take() else {
            return Ok(());
        };
        match done.result {
            SnapshotWorkDone::Write(Ok(file)) => {
                self.snapshots.write_error = None;
                self.snapshots.backoff_ticks = 0;
                self.compact(*file)
            }
            SnapshotWorkDone::Write(Err(error)) => {
                self.snapshots.record_write_error(&error);
                Ok(())
            }
            SnapshotWorkDone::Read(Ok(message)) => {
                self.parts.transport.send(*message);
                Ok(())
            }
            // The log depends on this file. Halting also lets another leader send its own snapshot.
            SnapshotWorkDone::Read(Err(error)) => self.handle_storage_error(error),
        }
    }

    fn compact(&mut self, file: SnapshotFile) -> Result<(), FatalError> {
        let metadata = file.metadata.clone();
        // If the leader sent a newer snapshot while this one was being written, the log is already
        // compacted and this file isn't needed.
        let Some(compaction) = self.replica.compaction(metadata, file.length)? else {
            return Ok(());
        };

        let Compaction {
            base, hard_state, ..
        } = compaction;
        if let Err(error) = self.parts.store.compact(file, base, &hard_state) {
            return self.handle_storage_error(error);
        }

        self.replica.apply_compaction(compaction);
        tracing::info!(
            index = self.replica.snapshot_index(),
            bytes = self.replica.snapshot_bytes(),
            "snapshot taken"
        );
        Ok(())
    }
}
