//! Writes a file under a temporary name and renames it when it is complete.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use super::error::BackupError;

/// Maximum number of symlinks to follow, matching Linux's limit.
const LINKS_MAX: usize = 40;

/// A file that is written under a temporary name in the target directory. If dropped before
/// [`AtomicFile::finish`], it is deleted.
#[derive(Debug)]
pub struct AtomicFile {
    path: PathBuf,
    file: NamedTempFile,
    overwrite: bool,
}

impl AtomicFile {
    /// Creates a temporary file for `path`. If `path` is a symlink, its target will be replaced and
    /// the link left intact.
    pub fn create(path: &Path, overwrite: bool) -> Result<Self, BackupError> {
        if !overwrite && fs::symlink_metadata(path).is_ok() {
            return Err(exists_error(path));
        }

        let path = &resolve_symlinks(path).map_err(io_error("follow symlink", path))?;
        // Use the target directory, since a rename can't cross file systems.
        let file = tempfile::Builder::new()
            .prefix(".trimtab-")
            .suffix(".partial")
            .tempfile_in(parent(path));
        Ok(Self {
            path: path.to_owned(),
            file: file.map_err(io_error("create", path))?,
            overwrite,
        })
    }

    /// Appends a chunk.
    pub fn write(&mut self, chunk: &[u8]) -> Result<(), BackupError> {
        self.file
            .write_all(chunk)
            .map_err(io_error("write", &self.path))
    }

    /// Returns the temporary file's path, for reading back what has been written so far.
    pub fn temporary_path(&self) -> &Path {
        self.file.path()
    }

    /// Syncs the file to disk and renames it into place.
    pub fn finish(self) -> Result<(), BackupError> {
        let path = self.path;
        self.file
            .as_file()
            .sync_all()
            .map_err(io_error("write", &path))?;

        let renamed = if self.overwrite {
            self.file.persist(&path)
        } else {
            self.file.persist_noclobber(&path)
        };
        renamed.map_err(|error| match error.error.kind() {
            io::ErrorKind::AlreadyExists => exists_error(&path),
            _ => io_error("write", &path)(error.error),
        })?;

        File::open(parent(&path))
            .and_then(|directory| directory.sync_all())
            .map_err(io_error("sync the directory containing", &path))
    }
}

/// Follows symlinks to the final target, which doesn't have to exist.
fn resolve_symlinks(path: &Path) -> io::Result<PathBuf> {
    // Let the OS resolve the symlink first. The OS rejects loops, and may reject other users' links
    // in shared directories. Following the links manually, as we do below, would bypass that
    // protection.
    if path.is_symlink() {
        path.try_exists()?;
    }

    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        if !path.is_symlink() {
            return Ok(path);
        }
        path = parent(&path).join(fs::read_link(&path)?);
    }
    Err(io::Error::other("too many levels of symbolic links"))
}

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

fn exists_error(path: &Path) -> BackupError {
    let path = path.to_owned();
    BackupError::Exists { path }
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    let path = path.to_owned();
    move |source| BackupError::File {
        action,
        path,
        source,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).expect("readable");
        let name = |entry: io::Result<fs::DirEntry>| entry.expect("readable").file_name();
        let mut names: Vec<String> = entries
            .map(|entry| name(entry).to_string_lossy().into_owned())
            .collect();
        names.sort();
        names
    }

    fn write(path: &Path, content: &'static str, overwrite: bool) -> Result<(), BackupError> {
        let mut target = AtomicFile::create(path, overwrite)?;
        target.write(&Bytes::from_static(content.as_bytes()))?;
        target.finish()
    }

    #[test]
    fn file_appears_only_when_complete() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("backup");
        let mut target = AtomicFile::create(&path, false).expect("begins");
        target.write(&Bytes::from_static(b"one ")).expect("written");
        assert!(!path.exists());
        assert_eq!(
            fs::read(target.temporary_path()).expect("readable"),
            b"one "
        );
        target.write(&Bytes::from_static(b"two")).expect("written");
        target.finish().expect("finished");
        assert_eq!(fs::read(&path).expect("readable"), b"one two");
        assert_eq!(names(directory.path()), ["backup"]);
    }

    #[test]
    fn unfinished_file_is_deleted() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut target =
            AtomicFile::create(&directory.path().join("backup"), false).expect("begins");
        target.write(&Bytes::from_static(b"half")).expect("written");
        drop(target);
        assert_eq!(names(directory.path()), [""; 0]);
    }

    #[test]
    fn existing_file_is_kept_without_overwrite() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("backup");
        write(&path, "old", false).expect("written");
        let error = write(&path, "new", false).expect_err("exists");
        assert!(matches!(error, BackupError::Exists { .. }), "{error}");
        assert_eq!(fs::read(&path).expect("readable"), b"old");
        write(&path, "new", true).expect("overwritten");
        assert_eq!(fs::read(&path).expect("readable"), b"new");

        // A file created at the target path during the write isn't overwritten either.
        let late = directory.path().join("late");
        let target = AtomicFile::create(&late, false).expect("begins");
        fs::write(&late, "other").expect("written");
        assert!(matches!(target.finish(), Err(BackupError::Exists { .. })));
        assert_eq!(fs::read(&late).expect("readable"), b"other");
        assert_eq!(names(directory.path()), ["backup", "late"]);
    }

    #[test]
    fn invalid_file_name_is_rejected_with_the_reason() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let nowhere = directory.path().join("no such directory").join("backup");
        let error = write(&nowhere, "x", false).expect_err("nowhere");
        let BackupError::File { action, .. } = error else {
            panic!("{error}");
        };
        assert_eq!(action, "create");
        assert!(write(Path::new("/"), "x", true).is_err());
    }
}
