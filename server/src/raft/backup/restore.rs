//! Creates the data directory of a new single-replica cluster from a snapshot file.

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
use crate::raft::membership::{Member, cluster_id};
use crate::raft::storage::files::CALLERS_FILE;
use crate::raft::storage::records::Identity;
use crate::raft::storage::recovery::check_complete;
use crate::raft::storage::store::Storage;

/// Default for [`RestoreOptions::revision_bump`]. The old cluster cannot have made as many changes since the
/// snapshot: at 10,000 a second they take a day.
pub const REVISION_BUMP: u64 = 1_000_000_000;

/// Default for [`RestoreOptions::settle`]. Instances connect within 1 to 6 seconds, and search
/// their earlier registry for 5 more. Then they send keepalives or register again.
pub const DEFAULT_SETTLE_TIME: Duration = Duration::from_secs(15);

/// Maximum log index, so that it never overflows.
const INDEX_MAX: u64 = 1 << 62;

#[derive(Debug, Clone)]
pub struct RestoreOptions {
    pub replica_id: ReplicaId,
    /// Address that others use for that replica.
    pub advertise: String,
    /// Added to the revisions, so that callers accept the new views as newer than the old ones.
    pub revision_bump: u64,
    /// How long the cluster serves no views after its first start. The views are as old as the
    /// snapshot. Instances that registered later need this time to register again.
    pub settle: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// Ids of the replica, its cluster and its disk.
    pub identity: Identity,
    pub revision: Revision,
}

/// Creates the data of a new single-replica cluster in `directory`. The cluster has a new id, so
/// replicas of the old cluster cannot join it by mistake.
///
/// # Errors
/// The directory is not empty or cannot be written. It then has no data of a replica.
pub fn restore(
    snapshot: SnapshotFile,
    directory: &Path,
    options: &RestoreOptions,
) -> Result<Restored, BackupError> {
    check_empty(directory)?;

    let mut registry = snapshot.state.registry;
    // Clients would refuse a replica whose identity the restored registry has revoked.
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

    let fresh = Identity::without_cluster(options.replica_id, rand::random());
    let initial_member = Member {
        address: options.advertise.clone(),
        disk_id: fresh.disk_id,
    };
    let initial_members = BTreeMap::from([(options.replica_id, initial_member)]);
    let identity = Identity {
        cluster_id: cluster_id(&initial_members),
        ..fresh
    };

    let restored = bootstrap_state_with(&initial_members, &registry, snapshot.header.cluster_id);
    Storage::create(
        directory,
        identity,
        &restored.snapshot,
        &restored.hard_state,
        options.settle,
    )?;
    Ok(Restored {
        identity,
        revision: at.revision(),
    })
}

fn check_empty(directory: &Path) -> Result<(), BackupError> {
    let io_error = |source| BackupError::File {
        action: "look into",
        path: directory.to_owned(),
        source,
    };
    let mut entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(io_error(error)),
    };

    // The list of callers of a replica whose log was removed may stay: the same callers connect to
    // the new replica. A new ext4 volume has `lost+found`.
    let is_allowed = |entry: &DirEntry| {
        let name = entry.file_name();
        name == CALLERS_FILE || name == "lost+found"
    };
    let Some(entry) = entries.find(|entry| !entry.as_ref().is_ok_and(is_allowed)) else {
        return Ok(());
    };

    let found = entry.map_err(io_error)?.file_name();
    // The remains of an interrupted restore or of a lost log have a more helpful error.
    check_complete(directory)?;
    Err(BackupError::NotEmpty {
        directory: directory.to_owned(),
        found: found.to_string_lossy().into_owned(),
    })
}
