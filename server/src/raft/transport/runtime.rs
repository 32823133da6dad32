//! A dedicated Tokio runtime that keeps Raft messages from queueing behind client requests.

use std::{io, thread};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// A single-threaded runtime with its own I/O driver, which shuts down when dropped.
#[derive(Debug)]
pub struct RaftRuntime {
    handle: Handle,
    _shutdown_tx: oneshot::Sender<()>,
}

impl RaftRuntime {
    /// Starts the runtime on a new thread.
    ///
    /// # Errors
    ///
    /// Returns an error if the OS is out of threads or file descriptors.
    pub fn start() -> io::Result<RaftRuntime> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (shutdown_tx, shutdown_rx) = oneshot::channel();
        // Move the runtime into the thread, because Tokio panics if a runtime is dropped from
        // within another.
        thread::Builder::new()
            .name("trimtab-raft-io".to_owned())
            .spawn(move || {
                let _ = runtime.block_on(shutdown_rx);
            })?;
        Ok(RaftRuntime {
            handle,
            _shutdown_tx: shutdown_tx,
        })
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}
