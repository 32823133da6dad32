//! The thread that encodes, writes and reads snapshots, so that no round waits for it.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use super::snapshot::SnapshotTask;
use crate::raft::request::Input;

/// Maximum number of waiting tasks. There is one at a time.
const TASKS_MAX: usize = 1;

/// Starts the thread. It sends its results to `inputs`. It ends when the sender of tasks or the
/// receiver of `inputs` is dropped.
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
