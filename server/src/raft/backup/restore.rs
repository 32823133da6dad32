//! Restores a snapshot file as a new single-replica cluster.

use std::collections::BTreeMap;
use std::fs::DirEntry;
use std::path::Path;
use std::time::Duration;

use trimtab_registry::replica::ReplicaId;
use trimtab_registry::revision::{Position, Revision};
use trimtab_registry::text;
use trimtab_tls::{Role, RoleMapping};

use super::error::BackupError;
use super::file::SnapshotFile;
use crate::raft::initial_state::bootstrap_state_with;
use crate::raft::membership::{Contact, cluster_id};
use crate::raft::storage::files::CALLERS_FILE;
use crate::raft::storage::records::Identity;
use crate::raft::storage::recovery::check_complete;
use crate::raft::storage::store::Storage;

/// Default for [`RestoreOptions::revision_bump`].
///
/// The bump must exceed the number of changes made since the snapshot. Even at 10,000 changes per
/// second, it takes more than a day to make this many changes.
pub const REVISION_BUMP: u64 = 1_000_000_000;

/// Default for [`RestoreOptions::settle`].
///
/// Instances take 1 to 6 seconds to reconnect and spend 5 more looking for their previous registry
/// before they send keepalives or re-register.
pub const DEFAULT_SETTLE_TIME: Duration = Duration::from_secs(15);

/// Upper bound on the restored log index, leaving ample headroom before overflow.
const INDEX_MAX: u64 = 1 << 62;

#[derive(Debug, Clone)]
pub struct RestoreOptions {
    pub replica_id: ReplicaId,
    /// The restored replica's advertised address.
    pub advertise: String,
    /// Amount added to revisions so that callers treat restored views as newer than the ones they
    /// have.
    pub revision_bump: u64,
    /// How long to withhold views on first startup, so that instances missing from the snapshot can
    /// re-register.
    pub settle: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// The new replica, cluster and disk IDs.
    pub identity: Identity,
    pub revision: Revision,
}

/// Restores `snapshot` into `directory` as a new single-replica cluster.
///
/// The cluster gets a new ID so that the old cluster's replicas can't join it by accident.
///
/// # Errors
///
/// Returns an error if the directory isn't empty or writable, the replica's identity is revoked, or
/// the revision bump is out of range. No partial data is left behind.
pub fn restore(
    snapshot: SnapshotFile,
    directory: &Path,
    options: &RestoreOptions,
) -> Result<Restored, BackupError> {
    check_empty(directory)?;

    let mut registry = snapshot.state.registry;
    // Clients would reject a replica whose identity is revoked in the restored registry.
    let local_role = Role::Replica(Some(options.replica_id.0));
    let is_local = |identity: &text::Identity| {
        RoleMapping::builtin(&identity.as_str().into()).as_ref() == Some(&local_role)
    };
    if registry.revoked().keys().any(is_local) {
        return Err(BackupError::Revoked {
            id: options.replica_id,
        });
    }

    let applied = registry.applied();
    let out_of_range = || BackupError::BumpOutOfRange {
        index: applied.index,
        revision_bump: options.revision_bump,
    };
    let index = applied
        .index
        .checked_add(options.revision_bump)
        .filter(|index| *index < INDEX_MAX)
        .ok_or_else(out_of_range)?;
    let at = Position {
        index,
        term: applied.term.saturating_add(1),
    };
    registry.rebase_revisions(at).map_err(|_| out_of_range())?;
    registry.suspect_all();

    let new_identity = Identity::without_cluster(options.replica_id, rand::random());
    let initial_member = Contact {
        address: options.advertise.clone(),
        disk_id: new_identity.disk_id,
    };
    let initial_members = BTreeMap::from([(options.replica_id, initial_member)]);
    let identity = Identity {
        cluster_id: cluster_id(&initial_members),
        ..new_identity
    };

    let initial_state =
        bootstrap_state_with(&initial_members, &registry, snapshot.header.cluster_id);
    Storage::create(
        directory,
        identity,
        &initial_state.snapshot,
        &initial_state.hard_state,
        options.settle,
    )?;
    Ok(Restored {
        identity,
        revision: at.revision(),
    })
}

fn check_empty(directory: &Path) -> Result<(), BackupError> {
    let io_error = |source| BackupError::File {
        action: "read directory",
        path: directory.to_owned(),
        source,
    };
    let mut entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(io_error(error)),
    };

    // A leftover callers file is fine, since the same callers will connect to the new replica.
    // Fresh ext4 volumes contain `lost+found`.
    let is_allowed = |entry: &DirEntry| {
        let name = entry.file_name();
        name == CALLERS_FILE || name == "lost+found"
    };
    let Some(entry) = entries.find(|entry| !entry.as_ref().is_ok_and(is_allowed)) else {
        return Ok(());
    };

    let name = entry.map_err(io_error)?.file_name();
    // Prefer the more specific error for an interrupted restore or a lost log.
    check_complete(directory)?;
    Err(BackupError::NotEmpty {
        directory: directory.to_owned(),
        found: name.to_string_lossy().into_owned(),
    })
}
