//! A background thread that encodes, writes and reads snapshots without blocking Raft.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use super::snapshot::SnapshotTask;
use crate::raft::request::Input;

/// Task queue capacity. Tasks are issued one at a time.
const TASKS_MAX: usize = 1;

/// Spawns the snapshot thread, which sends its results to `inputs` and exits when either channel
/// closes.
pub(super) fn start(
    inputs: SyncSender<Input>,
) -> io::Result<(SyncSender<SnapshotTask>, JoinHandle<()>)> {
    let (tasks, task_receiver) = sync_channel::<SnapshotTask>(TASKS_MAX);
    let thread = thread::Builder::new()
        .name("trimtab-snapshots".to_owned())
        .spawn(move || {
            while let Ok(task) = task_receiver.recv() {
                if inputs.send(Input::Snapshot(task.run())).is_err() {
                    return;
                }
            }
        })?;
    Ok((tasks, thread))
}
