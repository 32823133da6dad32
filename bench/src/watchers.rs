//! Many watchers of one service, each in its own task.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::backends::{Client, Watcher};
use crate::error::{Error, Result};

/// Maximum number of watches to open concurrently.
pub(crate) const OPENING_MAX: usize = 200;
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Opens `count` watches across the client's connections, without starting to consume updates.
pub(crate) async fn open(
    client: &Arc<dyn Client>,
    name: &str,
    service: &str,
    count: usize,
) -> Result<Vec<Box<dyn Watcher>>> {
    stream::iter(0..count)
        .map(|number| client.watch(number, format!("{name}-{number}"), service))
        .buffer_unordered(OPENING_MAX)
        .try_collect()
        .await
}

/// Watchers that consume updates in the background until dropped.
pub(crate) struct Watchers {
    progress: Vec<Arc<Progress>>,
    /// The watcher tasks, which only exit on error.
    tasks: JoinSet<Error>,
}

/// What one watcher has received.
#[derive(Default)]
struct Progress {
    changes: AtomicU64,
    revision: AtomicU64,
}

impl Watchers {
    pub(crate) fn follow(watchers: Vec<Box<dyn Watcher>>) -> Self {
        let mut progress = Vec::new();
        let mut tasks = JoinSet::new();
        for mut watcher in watchers {
            let watcher_progress = Arc::<Progress>::default();
            progress.push(Arc::clone(&watcher_progress));
            tasks.spawn(async move {
                loop {
                    match watcher.next().await {
                        Ok(revision) => watcher_progress.revision.store(revision, Relaxed),
                        Err(error) => return error,
                    }
                    watcher_progress.changes.fetch_add(1, Relaxed);
                }
            });
        }
        Self { progress, tasks }
    }

    /// Waits until every watcher has received at least `count` updates.
    pub(crate) async fn wait_for_changes(&mut self, count: u64) -> Result<()> {
        self.wait(|progress| progress.changes.load(Relaxed) >= count)
            .await
    }

    /// Waits until every watcher has reached `revision`.
    pub(crate) async fn wait_for_revision(&mut self, revision: u64) -> Result<()> {
        self.wait(|progress| progress.revision.load(Relaxed) >= revision)
            .await
    }

    async fn wait(&mut self, is_done: impl Fn(&Progress) -> bool) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        for progress in &self.progress {
            while !is_done(progress) {
                if let Some(result) = self.tasks.try_join_next() {
                    return Err(result.unwrap_or_else(Error::other("join a watcher task")));
                }
                if Instant::now() > deadline {
                    return Err(Error::Timeout("a watch update".to_owned(), TIMEOUT));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}
