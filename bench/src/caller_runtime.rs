//! A dedicated runtime for thousands of simulated callers.
//!
//! Real callers run on other machines, so these shouldn't delay the load generator's writes and
//! keepalives.

use tokio::runtime::{Builder, Handle, Runtime};

use crate::error::{Error, Result};

/// A runtime that cancels its tasks on drop.
#[derive(Debug)]
pub(crate) struct CallerRuntime {
    handle: Handle,
    /// Only `None` while being dropped.
    runtime: Option<Runtime>,
}

impl CallerRuntime {
    pub(crate) fn start() -> Result<Self> {
        let runtime = Builder::new_multi_thread()
            .enable_all()
            .build()
            .map_err(Error::io("start a runtime"))?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// Awaits `future` in this runtime's context, so that its sockets and spawned tasks run here.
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
        // Dropping a runtime normally blocks, which panics in an async context.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
