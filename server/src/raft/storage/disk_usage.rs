//! Measures the data directory's size and the free space on its disk.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// Measurement timeout, in case the disk hangs.
const MEASURE_TIMEOUT: Duration = Duration::from_millis(500);

/// Disk usage. Values that couldn't be measured are zero or `None`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Total size of the files in the data directory.
    pub data_bytes: u64,
    /// Bytes available to this user on the file system.
    pub free_bytes: Option<u64>,
}

/// Measures the disk usage of a data directory. Cheap to clone.
#[derive(Debug, Clone)]
pub struct DiskUsageMeter {
    directory: PathBuf,
    /// Held while a measurement is running.
    in_use: Arc<Mutex<()>>,
}

impl DiskUsageMeter {
    pub fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            in_use: Arc::default(),
        }
    }

    /// Returns the current disk usage, or the default value if the measurement times out or another
    /// is in progress.
    pub async fn measure(&self) -> DiskUsage {
        // Allow one measurement at a time, so that a hung disk doesn't tie up a thread per request.
        let Ok(guard) = Arc::clone(&self.in_use).try_lock_owned() else {
            return DiskUsage::default();
        };

        let directory = self.directory.clone();
        let measured = spawn_blocking(move || {
            let _guard = guard;
            DiskUsage {
                data_bytes: data_bytes(&directory),
                free_bytes: free_bytes(&directory),
            }
        });
        match timeout(MEASURE_TIMEOUT, measured).await {
            Ok(Ok(usage)) => usage,
            Ok(Err(_)) | Err(_) => DiskUsage::default(),
        }
    }
}

fn data_bytes(directory: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(directory) else {
        return 0;
    };

    // Skip entries that return an error, since files can be deleted during the scan.
    entries
        .flatten()
        .filter_map(|entry| Some(entry.metadata().ok()?.len()))
        .sum()
}

#[cfg(unix)]
fn free_bytes(directory: &Path) -> Option<u64> {
    let stats = rustix::fs::statvfs(directory).ok()?;
    Some(stats.f_bavail.saturating_mul(stats.f_frsize))
}

#[cfg(not(unix))]
fn free_bytes(_: &Path) -> Option<u64> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn files_are_summed_up_and_missing_directory_is_empty() {
        let directory = tempfile::tempdir().expect("tempdir");
        let data = directory.path().join("data");
        let meter = DiskUsageMeter::new(data.clone());
        assert_eq!(meter.measure().await, DiskUsage::default());
        fs::create_dir(&data).expect("creates");
        fs::write(data.join("one"), [7; 5_000]).expect("writes");
        fs::write(data.join("other"), [7; 100]).expect("writes");
        let space = meter.measure().await;
        assert_eq!(space.data_bytes, 5_100);
        assert_eq!(space.free_bytes.is_some(), cfg!(unix));
    }
}
