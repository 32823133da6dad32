//! Where `trimtab snapshot save` writes: a file, stdout, a pipe or a device.

use std::fs::{self, File, Metadata};
use std::io::{self, IsTerminal as _, Write};
use std::path::{Path, PathBuf};

use trimtab_server::raft::backup::atomic_file::AtomicFile;
use trimtab_server::raft::backup::error::BackupError;
use trimtab_server::raft::backup::file::SnapshotFile;

use super::failure;
use crate::error::{CliError, ExitCode};

/// A target gets a snapshot only after all of it was checked.
#[derive(Debug)]
pub(super) enum Target {
    File(AtomicFile),
    /// It cannot be replaced or read again, so the snapshot is collected in memory.
    Stream {
        /// `None`: stdout.
        path: Option<PathBuf>,
        content: Vec<u8>,
    },
}

impl Target {
    pub(super) fn open(path: &Path, force: bool) -> Result<Self, CliError> {
        let existing = fs::metadata(path).ok();
        let path = if path == Path::new("-") || existing.as_ref().is_some_and(is_stdout) {
            if io::stdout().is_terminal() {
                let message = "a snapshot is binary data, and stdout is a terminal: name a file, or redirect stdout";
                return Err(CliError::new(ExitCode::Refused, message));
            }
            None
        } else if force && existing.is_some_and(|found| !found.is_file()) {
            Some(path.to_owned())
        } else {
            let file = AtomicFile::begin(path, force);
            return file.map(Self::File).map_err(failure);
        };
        let content = Vec::new();
        Ok(Self::Stream { path, content })
    }

    pub(super) fn is_stdout(&self) -> bool {
        matches!(self, Self::Stream { path: None, .. })
    }

    pub(super) fn write(&mut self, chunk: &[u8]) -> Result<(), CliError> {
        match self {
            Self::File(file) => file.write(chunk).map_err(failure)?,
            Self::Stream { content, .. } => content.extend_from_slice(chunk),
        }
        Ok(())
    }

    /// Checks that the snapshot can be read, and delivers it.
    pub(super) fn finish(self) -> Result<SnapshotFile, BackupError> {
        match self {
            Self::File(file) => {
                let written = SnapshotFile::read(file.temporary_path())?;
                file.finish()?;
                Ok(written)
            }
            Self::Stream { path, content } => {
                let name = path.as_deref().unwrap_or(Path::new("stdout"));
                let checked = SnapshotFile::read_from(&content[..], content.len() as u64, name)?;

                let written = match &path {
                    Some(path) => File::options()
                        .write(true)
                        .open(path)
                        .and_then(|mut stream| stream.write_all(&content)),
                    None => {
                        let mut stdout = io::stdout().lock();
                        stdout.write_all(&content).and_then(|()| stdout.flush())
                    }
                };
                // A closed pipe is an error here: the backup is incomplete.
                written.map_err(|source| BackupError::File {
                    action: "write",
                    path: name.to_owned(),
                    source,
                })?;
                Ok(checked)
            }
        }
    }
}

/// Whether a file is the one that stdout writes to, as `/dev/stdout` is.
#[cfg(unix)]
fn is_stdout(file: &Metadata) -> bool {
    use std::os::fd::AsFd as _;
    use std::os::unix::fs::MetadataExt as _;

    let stdout = io::stdout()
        .as_fd()
        .try_clone_to_owned()
        .and_then(|descriptor| File::from(descriptor).metadata());
    stdout.is_ok_and(|stdout| (stdout.dev(), stdout.ino()) == (file.dev(), file.ino()))
}

#[cfg(not(unix))]
fn is_stdout(_: &Metadata) -> bool {
    false
}
