//! Marker files that preserve bootstrap state across restarts.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::raft::storage::files::CALLERS_FILE;
use crate::raft::storage::private_files::{replace_file, sync_directory};
use crate::raft::storage::recovery::files_in;

/// File listing the member addresses of the cluster that this replica must rejoin after losing its
/// data. While the file exists, the replica tries to rejoin on every restart, even without
/// `--join`.
const REJOIN_FILE: &str = "rejoin";

/// File containing the ID of an empty, single-member cluster that this replica created. While the
/// file exists, the replica may abandon that cluster to rejoin a former one. The file is deleted
/// once the new cluster becomes permanent.
const NEW_REGISTRY_FILE: &str = "new-registry";

#[derive(Clone, Debug)]
pub struct MarkerFiles {
    directory: PathBuf,
}

impl MarkerFiles {
    pub fn in_directory(directory: &Path) -> Self {
        let directory = directory.to_owned();
        Self { directory }
    }

    /// Moves an abandoned registry's data into a subdirectory.
    ///
    /// Must be called on startup, before any files are opened. A move interrupted by a crash is
    /// completed on the next startup.
    pub fn archive_data(&self) -> io::Result<()> {
        // A registry has only been abandoned if both markers exist. `NEW_REGISTRY_FILE` is deleted
        // last so that an interrupted move is retried.
        let Some(cluster_id) = self.read(NEW_REGISTRY_FILE)? else {
            return Ok(());
        };
        if self.read(REJOIN_FILE)?.is_none() {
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

        tracing::info!(path = %archive.display(), "archived the abandoned cluster's data");
        self.remove(NEW_REGISTRY_FILE)
    }

    /// Returns the directory where an abandoned registry's data is archived.
    pub(super) fn archive_directory(&self, cluster_id: u64) -> PathBuf {
        self.archive_path(&format!("{cluster_id:016x}"))
    }

    fn archive_path(&self, cluster_id: &str) -> PathBuf {
        self.directory.join(format!("registry-{cluster_id}"))
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the path to the rejoin marker.
    pub(super) fn rejoin_file(&self) -> PathBuf {
        self.directory.join(REJOIN_FILE)
    }

    /// Returns the member addresses that this replica must rejoin, if any.
    pub(super) fn read_rejoin(&self) -> io::Result<Option<Vec<String>>> {
        let content = self.read(REJOIN_FILE)?;
        Ok(content.map(|members| members.split(',').map(str::to_owned).collect()))
    }

    pub(super) fn write_rejoin(&self, members: &[String]) -> io::Result<()> {
        replace_file(&self.rejoin_file(), members.join(",").as_bytes())
    }

    pub(super) fn remove_rejoin(&self) -> io::Result<()> {
        self.remove(REJOIN_FILE)
    }

    pub(super) fn write_new_registry(&self, cluster_id: u64) -> io::Result<()> {
        let content = format!("{cluster_id:016x}");
        replace_file(&self.directory.join(NEW_REGISTRY_FILE), content.as_bytes())
    }

    /// Returns whether this replica created the cluster on its own and may still abandon it.
    pub(super) fn is_new_registry(&self, cluster_id: u64) -> bool {
        let content = self.read(NEW_REGISTRY_FILE).ok().flatten();
        content.is_some_and(|content| content == format!("{cluster_id:016x}"))
    }

    pub(super) fn remove_new_registry(&self) -> io::Result<()> {
        self.remove(NEW_REGISTRY_FILE)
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
