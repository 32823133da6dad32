//! The Tokio runtime of the Raft messages. There they do not wait behind the requests of clients.

use std::{io, thread};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// One thread with its own I/O driver. It ends when this is dropped.
#[derive(Debug)]
pub struct RaftRuntime {
    handle: Handle,
    _end: oneshot::Sender<()>,
}

impl RaftRuntime {
    /// # Errors
    /// The system has no thread or no file descriptor left.
    pub fn start() -> io::Result<RaftRuntime> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (end, ended) = oneshot::channel();
        // The thread owns the runtime and drops it, because Tokio panics if a runtime is dropped
        // within another one.
        thread::Builder::new()
            .name("trimtab-raft-io".to_owned())
            .spawn(move || {
                let _ = runtime.block_on(ended);
            })?;
        Ok(RaftRuntime { handle, _end: end })
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}
