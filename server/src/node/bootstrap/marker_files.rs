//! Small files in the data directory: the members to rejoin, and whether the registry is new.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::raft::storage::files::CALLERS_FILE;
use crate::raft::storage::private_files::{replace_file, sync_directory};
use crate::raft::storage::recovery::files_in;

/// Addresses of the members that a replica without data must return to. A later start without
/// `--join` uses them, too.
const REJOIN: &str = "rejoin";

/// Id of the cluster that this replica created alone, without data. The file is removed when the
/// replica may no longer give up that cluster for an older one.
const NEW: &str = "new-registry";

#[derive(Clone, Debug)]
pub struct MarkerFiles {
    directory: PathBuf,
}

impl MarkerFiles {
    pub fn in_directory(directory: &Path) -> Self {
        let directory = directory.to_owned();
        Self { directory }
    }

    /// Moves the data of a registry that was given up to a subdirectory. Call it at the start, when
    /// no file is open. After a crash, the next start completes the move.
    pub fn archive_data(&self) -> io::Result<()> {
        // A registry was given up only if both markers exist: it is new, and there are members to
        // rejoin. `NEW` is removed last, so an interrupted move is repeated.
        let Some(cluster_id) = self.read(NEW)? else {
            return Ok(());
        };
        if self.read(REJOIN)?.is_none() {
            return Ok(());
        }

        let archive = self.archive_path(&cluster_id);
        fs::create_dir_all(&archive)?;
        let mut names = files_in(&self.directory)?;
        names.push(CALLERS_FILE.to_owned());
        for name in names {
            let moved = fs::rename(self.directory.join(&name), archive.join(&name));
            ignore_not_found(moved)?;
        }
        sync_directory(&archive)?;

        tracing::info!(path = %archive.display(), "kept the data of the abandoned cluster");
        self.remove(NEW)
    }

    /// Directory for the data of a registry that was given up for an older cluster.
    pub(super) fn archive_directory(&self, cluster_id: u64) -> PathBuf {
        self.archive_path(&format!("{cluster_id:016x}"))
    }

    fn archive_path(&self, cluster_id: &str) -> PathBuf {
        self.directory.join(format!("registry-{cluster_id}"))
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// The file with the members to rejoin.
    pub(super) fn rejoin_file(&self) -> PathBuf {
        self.directory.join(REJOIN)
    }

    /// The members that this replica must return to, if any.
    pub(super) fn members(&self) -> io::Result<Option<Vec<String>>> {
        let content = self.read(REJOIN)?;
        Ok(content.map(|members| members.split(',').map(str::to_owned).collect()))
    }

    pub(super) fn write_rejoin(&self, members: &[String]) -> io::Result<()> {
        replace_file(&self.rejoin_file(), members.join(",").as_bytes())
    }

    pub(super) fn remove_rejoin(&self) -> io::Result<()> {
        self.remove(REJOIN)
    }

    pub(super) fn write_new(&self, cluster_id: u64) -> io::Result<()> {
        let content = format!("{cluster_id:016x}");
        replace_file(&self.directory.join(NEW), content.as_bytes())
    }

    /// Whether this replica created the cluster alone, and may still give it up for an older one.
    pub(super) fn is_new(&self, cluster_id: u64) -> bool {
        let content = self.read(NEW).ok().flatten();
        content.is_some_and(|content| content == format!("{cluster_id:016x}"))
    }

    pub(super) fn remove_new(&self) -> io::Result<()> {
        self.remove(NEW)
    }

    fn read(&self, name: &str) -> io::Result<Option<String>> {
        match fs::read_to_string(self.directory.join(name)) {
            Ok(content) => Ok(Some(content)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match fs::remove_file(self.directory.join(name)) {
            Ok(()) => sync_directory(&self.directory),
            failed => ignore_not_found(failed),
        }
    }
}

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
