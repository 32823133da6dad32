//! Persists caller counts so that they survive a full cluster restart.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::warn;
use trimtab_proto::internal::v1::CallersFile;

use crate::callers::Callers;
use crate::callers::wait_after_loss::Loss;
use crate::raft::storage::files::CALLERS_FILE;
use crate::raft::storage::private_files::replace_file;

const CHECKSUM_BYTES: usize = 8;

/// How often to check whether the counts have changed.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// After a save, wait at least this many times as long as the save took. This limits the time spent
/// saving on replicas with many callers.
const SAVE_INTERVAL_FACTOR: u32 = 10;

/// Writes the caller counts to the data directory whenever they change.
pub(super) async fn persist_loop(callers: Arc<Callers>, data_dir: PathBuf) {
    let stop = &callers.cluster.stop;

    // Wait until the replica has a Raft log. A data directory that contains this file but no log is
    // considered corrupt.
    let mut status = callers.cluster.raft.status();
    let caught_up = async { status.wait_for(|status| status.caught_up).await.is_ok() };
    if stop.run_until_cancelled(caught_up).await != Some(true) {
        return;
    }

    let mut saved_losses = None;
    loop {
        let started = Instant::now();
        let poller = Arc::clone(&callers.poller);
        let directory = data_dir.clone();
        let save = move || save_if_changed(&directory, saved_losses, poller.losses_to_persist());
        // Await the write even during shutdown, so that it can't outlive this task.
        saved_losses = spawn_blocking(save).await.ok().flatten();

        let delay = sleep(SAVE_INTERVAL.max(started.elapsed() * SAVE_INTERVAL_FACTOR));
        if stop.run_until_cancelled(delay).await.is_none() {
            return;
        }
    }
}

/// Writes `losses` unless they match `saved`. Returns the saved counts, or `None` on failure.
fn save_if_changed(
    directory: &Path,
    saved: Option<Vec<Loss>>,
    losses: Vec<Loss>,
) -> Option<Vec<Loss>> {
    let is_saved = saved.as_ref() == Some(&losses) || write(directory, &losses);
    is_saved.then_some(losses)
}

/// Reads the saved counts, returning an empty list if the file is missing or corrupt.
pub fn read(directory: &Path) -> Vec<Loss> {
    let path = directory.join(CALLERS_FILE);
    let read = fs::read(&path).and_then(|bytes| {
        decode(&bytes).ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "file is corrupt"))
    });
    read.unwrap_or_else(|error| {
        if error.kind() != ErrorKind::NotFound {
            warn!(path = %path.display(), %error, "failed to read caller counts from the previous run");
        }
        Vec::new()
    })
}

/// Replaces the file and returns whether it succeeded.
///
/// Failures are logged but not fatal, because the other replicas have the same counts.
pub fn write(directory: &Path, losses: &[Loss]) -> bool {
    let losses = losses.iter().map(Into::into).collect();
    let payload = CallersFile { losses }.encode_to_vec();
    let mut bytes = trimtab_proto::checksum(&payload).to_le_bytes().to_vec();
    bytes.extend(payload);

    if let Err(error) = replace_file(&directory.join(CALLERS_FILE), &bytes) {
        warn!(%error, "failed to save caller counts");
        return false;
    }
    true
}

fn decode(bytes: &[u8]) -> Option<Vec<Loss>> {
    let (checksum, payload) = bytes.split_first_chunk::<CHECKSUM_BYTES>()?;
    if u64::from_le_bytes(*checksum) != trimtab_proto::checksum(payload) {
        return None;
    }
    let file = CallersFile::decode(payload).ok()?;
    Some(file.losses.into_iter().map(Loss::from).collect())
}

#[cfg(test)]
mod tests {
    use trimtab_registry::name::ServiceName;
    use trimtab_registry::replica::ReplicaId;

    use super::*;
    use crate::callers::wait_after_loss::Cause;

    #[test]
    fn failed_save_is_retried() {
        let parent = tempfile::tempdir().expect("a directory");
        let directory = parent.path().join("missing");
        let saved = save_if_changed(&directory, None, Vec::new());
        assert!(saved.is_none());

        fs::create_dir(&directory).expect("created");
        assert!(save_if_changed(&directory, saved, Vec::new()).is_some());
        assert!(directory.join(CALLERS_FILE).exists());
    }

    #[test]
    fn file_is_read_whole_or_not_at_all() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join(CALLERS_FILE);
        assert_eq!(read(directory.path()), []);
        let mut loss = Loss {
            replica: ReplicaId(2),
            cause: Cause::Hung,
            is_outage: true,
            ..Loss::default()
        };
        let catalog = ServiceName::parse("catalog").expect("valid");
        loss.expected.update(
            &catalog,
            &crate::callers::counts::Origin::WithBackoff("shop".into()),
            |_| 3,
        );
        let losses = [loss];
        write(directory.path(), &losses);
        assert_eq!(read(directory.path()), losses);
        let whole = fs::read(&path).expect("readable");
        for length in 0..whole.len() {
            fs::write(&path, &whole[..length]).expect("written");
            assert_eq!(read(directory.path()), []);
        }
    }
}
