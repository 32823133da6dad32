//! Data directory file operations and naming.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::raft::storage::private_files::{create_directory, create_file, restrict_permissions};

/// The file that stores caller counts. It isn't part of the Raft state.
pub const CALLERS_FILE: &str = "callers";

/// File operations on a data directory. Tests and the simulation use an in-memory implementation.
pub trait Files: fmt::Debug + Send + Sync {
    /// Locks the directory for this process and drops its cached pages.
    ///
    /// This is called again after a failure, because a failed sync can leave data in the page cache
    /// that never reached the disk.
    ///
    /// # Errors
    ///
    /// Returns `WouldBlock` if another process holds the lock.
    fn lock(&self) -> io::Result<()>;

    /// Returns the names of all files.
    fn list(&self) -> io::Result<Vec<String>>;

    fn read(&self, name: &str) -> io::Result<Vec<u8>>;

    /// Creates an empty file, replacing any existing one.
    fn create(&self, name: &str) -> io::Result<Box<dyn WriteAt>>;

    fn open(&self, name: &str) -> io::Result<Box<dyn WriteAt>>;

    /// Renames a file, replacing any existing destination.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    fn remove(&self, name: &str) -> io::Result<()>;

    /// Syncs the directory, making file creations, renames and deletions durable.
    fn sync(&self) -> io::Result<()>;
}

pub trait WriteAt: fmt::Debug + Send {
    /// Writes bytes at an offset.
    fn write_at(&mut self, offset: usize, bytes: &[u8]) -> io::Result<()>;

    /// Syncs written data to disk.
    ///
    /// # Errors
    ///
    /// After an error, anything written since the last successful sync may be lost.
    fn sync(&mut self) -> io::Result<()>;
}

/// A data directory on the real file system.
#[derive(Debug)]
pub(super) struct DataDir {
    path: PathBuf,
    is_read_only: bool,
    lock: Mutex<Option<File>>,
}

impl DataDir {
    /// Wraps an existing directory that will only be read, under a shared lock.
    pub(super) fn read_only(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            is_read_only: true,
            lock: Mutex::default(),
        }
    }

    /// Creates the directory if it does not exist.
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        if !path.try_exists()? {
            create_directory(path)?;
            if let Some(parent) = path.canonicalize()?.parent() {
                File::open(parent)?.sync_all()?;
            }
        }
        Ok(Self {
            path: path.to_owned(),
            is_read_only: false,
            lock: Mutex::default(),
        })
    }
}

impl Files for DataDir {
    fn lock(&self) -> io::Result<()> {
        let mut locked_directory = self.lock.lock();
        // Release the old lock first. Locks belong to file handles, so the old lock would block the
        // new one even though this process holds it.
        *locked_directory = None;
        let directory = File::open(&self.path)?;
        if self.is_read_only {
            directory.try_lock_shared()?
        } else {
            directory.try_lock()?
        }
        *locked_directory = Some(directory);

        for name in self.list()? {
            if !is_segment_or_snapshot(&name) {
                continue;
            }
            let file = File::open(self.path.join(&name))?;
            drop_page_cache(&file);
            if !self.is_read_only
                && let Err(error) = restrict_permissions(&file)
            {
                tracing::warn!(name, %error, "failed to restrict data file permissions");
            }
        }
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let entries = fs::read_dir(&self.path)?;
        let name = |entry: io::Result<fs::DirEntry>| {
            entry.map(|entry| entry.file_name().to_string_lossy().into_owned())
        };
        entries.map(name).collect()
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        fs::read(self.path.join(name))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn WriteAt>> {
        let path = self.path.join(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        Ok(Box::new(create_file(&path)?))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn WriteAt>> {
        let file = File::options().write(true).open(self.path.join(name))?;
        Ok(Box::new(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }
}

impl WriteAt for File {
    fn write_at(&mut self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        self.seek(SeekFrom::Start(offset as u64))?;
        self.write_all(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.sync_data()
    }
}

fn drop_page_cache(file: &File) {
    #[cfg(target_os = "linux")]
    // `fadvise` is best effort. If it fails, later reads may be served from the cache.
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
    #[cfg(not(target_os = "linux"))]
    let _ = file;
}

/// Suffix for files that are still being written.
const TEMP_SUFFIX: &str = ".new";

pub(super) fn temp_name(name: &str) -> String {
    format!("{name}{TEMP_SUFFIX}")
}

pub(super) fn is_temp_file(name: &str) -> bool {
    name.ends_with(TEMP_SUFFIX)
}

pub(super) fn segment_name(number: u64) -> String {
    format!("{number:08}.wal")
}

pub(super) fn segment_number(name: &str) -> Option<u64> {
    name.strip_suffix(".wal")?.parse().ok()
}

/// Returns the file name for a snapshot that covers the log up to `index`.
pub(super) fn snapshot_name(index: u64) -> String {
    format!("{index}.snapshot")
}

pub(super) fn snapshot_index(name: &str) -> Option<u64> {
    name.strip_suffix(".snapshot")?.parse().ok()
}

/// Returns whether `name` is a segment or snapshot file, including a temporary one.
pub(super) fn is_segment_or_snapshot(name: &str) -> bool {
    let name = name.strip_suffix(TEMP_SUFFIX).unwrap_or(name);
    segment_number(name).is_some() || snapshot_index(name).is_some()
}
