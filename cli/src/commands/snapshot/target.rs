//! Output destinations for `trimtab snapshot save`: a file, stdout, a pipe or a device.

use std::fs::{self, File, Metadata};
use std::io::{self, IsTerminal as _, Write};
use std::path::{Path, PathBuf};

use trimtab_server::raft::backup::atomic_file::AtomicFile;
use trimtab_server::raft::backup::error::BackupError;
use trimtab_server::raft::backup::file::SnapshotFile;

use super::to_cli_error;
use crate::error::{CliError, ErrorReason};

/// A snapshot's destination, which receives nothing until the whole snapshot has been verified.
#[derive(Debug)]
pub(super) enum Target {
    File(AtomicFile),
    /// Stdout, a pipe or a device. Streams can't be read back or rewound, so the snapshot is
    /// buffered and verified in memory first.
    Stream {
        /// The path of the pipe or device, or `None` for stdout.
        path: Option<PathBuf>,
        content: Vec<u8>,
    },
}

impl Target {
    pub(super) fn open(path: &Path, force: bool) -> Result<Self, CliError> {
        let existing = fs::metadata(path).ok();

        if path == Path::new("-") || existing.as_ref().is_some_and(is_stdout) {
            return Self::stdout();
        }

        // Write to pipes and devices in place, since an atomic rename would replace them.
        let is_special_file = existing.is_some_and(|metadata| !metadata.is_file());
        if force && is_special_file {
            return Ok(Self::Stream {
                path: Some(path.to_owned()),
                content: Vec::new(),
            });
        }

        let file = AtomicFile::create(path, force).map_err(to_cli_error)?;
        Ok(Self::File(file))
    }

    fn stdout() -> Result<Self, CliError> {
        if io::stdout().is_terminal() {
            let message =
                "cannot write a binary snapshot to a terminal; specify a file or redirect stdout";
            return Err(CliError::new(ErrorReason::Rejected, message));
        }
        Ok(Self::Stream {
            path: None,
            content: Vec::new(),
        })
    }

    pub(super) fn is_stdout(&self) -> bool {
        matches!(self, Self::Stream { path: None, .. })
    }

    pub(super) fn write(&mut self, chunk: &[u8]) -> Result<(), CliError> {
        match self {
            Self::File(file) => file.write(chunk).map_err(to_cli_error)?,
            Self::Stream { content, .. } => content.extend_from_slice(chunk),
        }
        Ok(())
    }

    /// Verifies the snapshot and commits it to the destination.
    pub(super) fn finish(self) -> Result<SnapshotFile, BackupError> {
        match self {
            Self::File(file) => {
                let snapshot = SnapshotFile::read(file.temporary_path())?;
                file.finish()?;
                Ok(snapshot)
            }
            Self::Stream { path, content } => {
                let name = path.as_deref().unwrap_or(Path::new("stdout"));
                let snapshot =
                    SnapshotFile::read_from(&content[..], Some(content.len() as u64), name)?;

                let write_result = match &path {
                    Some(path) => File::options()
                        .write(true)
                        .open(path)
                        .and_then(|mut stream| stream.write_all(&content)),
                    None => {
                        let mut stdout = io::stdout().lock();
                        stdout.write_all(&content).and_then(|()| stdout.flush())
                    }
                };
                // Other commands ignore a broken pipe. Here it must be an error, because the backup
                // would be truncated.
                write_result.map_err(|source| BackupError::File {
                    action: "write",
                    path: name.to_owned(),
                    source,
                })?;
                Ok(snapshot)
            }
        }
    }
}

/// Returns whether `file` is the same file as stdout, such as `/dev/stdout`.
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
