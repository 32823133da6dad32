//! A runtime for thousands of callers.
//!
//! Real callers run on other machines. With a runtime of their own, they do not delay the writes
//! and keepalives of the load generator.

use tokio::runtime::{Builder, Handle, Runtime};

use crate::error::{Error, Result};

/// Its tasks end on drop.
#[derive(Debug)]
pub(crate) struct CallerRuntime {
    handle: Handle,
    /// `None` only during the drop.
    runtime: Option<Runtime>,
}

impl CallerRuntime {
    pub(crate) fn start() -> Result<Self> {
        let runtime = Builder::new_multi_thread().enable_all().build();
        let runtime = runtime.map_err(Error::io("starting a runtime"))?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// Awaits `future`. The sockets that it opens and the tasks that it spawns belong to this
    /// runtime.
    pub(crate) async fn enter<F: Future>(&self, future: F) -> F::Output {
        let mut future = std::pin::pin!(future);
        std::future::poll_fn(|context| {
            let _entered = self.handle.enter();
            future.as_mut().poll(context)
        })
        .await
    }
}

impl Drop for CallerRuntime {
    fn drop(&mut self) {
        // A plain drop would block, which is not allowed in a task.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
