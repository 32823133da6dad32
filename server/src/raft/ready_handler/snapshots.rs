//! Starts and finishes work on snapshots, which runs on another thread.
//!
//! No round waits for this work. A copy of the registry costs nothing. A million instances of 5,000
//! services are encoded in 0.8 s to 44 MB (release build, small machine). A snapshot becomes valid
//! when the log names its complete file. Only then is the log before it removed. So after a crash
//! at any time there is a snapshot with the whole log since.

use std::collections::VecDeque;

use raft::eraftpb::Message;
use trimtab_registry::replica::ReplicaId;

use super::super::error::FatalError;
use super::super::snapshot::{SnapshotTask, SnapshotTaskDone, SnapshotWork, SnapshotWorkDone};
use super::ReadyHandler;
use crate::raft::apply_listener::ApplyListener;
use crate::raft::ready::Compaction;
use crate::raft::storage::records::SnapshotFile;
use crate::raft::traits::{ReplicaStorage, Transport};

/// Tasks that run or wait.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// The number of tasks started so far.
    tasks: u64,
    /// The number of the running task.
    running: Option<u64>,
    /// The result of the last task, until the end of the round handles it.
    done: Option<SnapshotTaskDone>,
    /// Messages whose snapshots have to be read from disk.
    unsent: VecDeque<Message>,
}

impl Snapshots {
    /// Stores the result of a task. Ignores abandoned tasks.
    pub(super) fn task_finished(&mut self, done: SnapshotTaskDone) {
        if self.running == Some(done.number) {
            self.running = None;
            self.done = Some(done);
        }
    }

    /// Queues a message. It is sent when its snapshot was read.
    pub(super) fn send(&mut self, message: Message) {
        self.unsent.push_back(message);
    }

    /// Forgets the running task and the unsent messages. The count of tasks is kept, so that the
    /// late result of an abandoned task is not taken for the result of a new one.
    pub(super) fn abandon(&mut self) {
        *self = Self {
            tasks: self.tasks,
            ..Self::default()
        };
    }
}

impl<S: ReplicaStorage, O: ApplyListener, C: Transport> ReadyHandler<S, O, C> {
    /// The next task, if one is due. It may run on any thread. Its result is passed as
    /// [`crate::raft::request::Input::Snapshot`]. Only one task runs at a time.
    pub fn due_snapshot_task(&mut self) -> Option<SnapshotTask> {
        if self.halted.is_some() || self.snapshots.running.is_some() {
            return None;
        }
        let work = match self.next_unsent() {
            Some((message, file)) => SnapshotWork::Read(Box::new(message), file),
            None => SnapshotWork::Write(self.replica.due_snapshot()?),
        };

        self.snapshots.tasks += 1;
        self.snapshots.running = Some(self.snapshots.tasks);
        Some(SnapshotTask {
            number: self.snapshots.tasks,
            files: self.parts.store.storage().snapshot_files(),
            work,
        })
    }

    /// Whether a task's result is still outstanding.
    pub(in crate::raft) fn is_snapshot_task_running(&self) -> bool {
        self.snapshots.running.is_some()
    }

    /// The task that snapshots everything applied so far, for a replica that's shutting down.
    pub(in crate::raft) fn final_snapshot_task(&mut self) -> Option<SnapshotTask> {
        while let Some(message) = self.snapshots.unsent.pop_front() {
            self.replica.report_snapshot(ReplicaId(message.to), false);
        }

        self.replica.request_snapshot();
        self.due_snapshot_task()
    }

    /// The next message that waits for its snapshot, and the file of that snapshot.
    fn next_unsent(&mut self) -> Option<(Message, SnapshotFile)> {
        while let Some(message) = self.snapshots.unsent.pop_front() {
            let index = message.get_snapshot().get_metadata().index;
            let latest = self.parts.store.storage().latest_snapshot();
            match latest.filter(|latest| latest.index() == index) {
                Some(file) => return Some((message, file.clone())),
                // A newer snapshot has replaced the file. The transfer is reported as failed, so
                // that Raft tries again with the newer snapshot.
                None => self.replica.report_snapshot(ReplicaId(message.to), false),
            }
        }
        None
    }

    /// Continues with the result of a task.
    pub(super) fn finish_snapshot_task(&mut self) -> Result<(), FatalError> {
        let Some(done) = self.snapshots.done.take() else {
            return Ok(());
        };
        match done.result {
            Ok(SnapshotWorkDone::Written(file)) => self.compact(*file),
            Ok(SnapshotWorkDone::Read(message)) => {
                self.parts.transport.send(*message);
                Ok(())
            }
            Err(error) => self.store_failed(&error),
        }
    }

    fn compact(&mut self, file: SnapshotFile) -> Result<(), FatalError> {
        let metadata = file.metadata.clone();
        // The leader may have sent a newer snapshot while this one was written. Then the log is cut
        // already, and this file is not used.
        let Some(compaction) = self.replica.compaction(metadata, file.length)? else {
            return Ok(());
        };

        let Compaction {
            base, hard_state, ..
        } = compaction;
        if let Err(error) = self.parts.store.compact(file, base, &hard_state) {
            return self.store_failed(&error);
        }

        self.replica.compacted(compaction);
        tracing::info!(
            index = self.replica.snapshot_index(),
            bytes = self.replica.snapshot_bytes(),
            "snapshot taken"
        );
        Ok(())
    }
}
