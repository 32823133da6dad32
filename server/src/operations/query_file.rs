//! Rereads the `--queries` file on every use, so that it can be changed without a restart.

use std::path::PathBuf;

use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tracing::warn;
use trimtab_rollout::Queries;

use crate::config::prometheus::read_queries;
use crate::tasks::propagate_panic;

#[derive(Debug)]
pub(super) struct QueryFile {
    path: Option<PathBuf>,
    last_valid: Mutex<Queries>,
    /// The last read's error, kept so that each problem is only logged once.
    last_error: Mutex<Option<String>>,
}

impl QueryFile {
    pub(super) fn new(path: Option<PathBuf>, queries: Queries) -> Self {
        Self {
            path,
            last_valid: Mutex::new(queries),
            last_error: Mutex::default(),
        }
    }

    /// Returns the file's queries, or the last valid ones if it's unreadable or invalid.
    pub(super) async fn read(&self) -> Queries {
        let Some(path) = self.path.clone() else {
            return Queries::new();
        };

        match propagate_panic(spawn_blocking(move || read_queries(&path)).await) {
            Some(Ok(queries)) => {
                *self.last_valid.lock() = queries;
                *self.last_error.lock() = None;
            }
            Some(Err(error)) => self.log_once(error.to_string()),
            // The runtime is shutting down.
            None => {}
        }
        self.last_valid.lock().clone()
    }

    fn log_once(&self, error: String) {
        let mut last_error = self.last_error.lock();
        if last_error.as_ref() != Some(&error) {
            warn!(
                %error,
                "failed to reload --queries; using the previous queries until the file is fixed"
            );
            *last_error = Some(error);
        }
    }
}
