//! Creates the data directory of a new single-replica cluster from a snapshot file.

use std::collections::BTreeMap;
use std::fs::DirEntry;
use std::path::Path;
use std::time::Duration;

use trimtab_registry::revision::{Position, Revision};
use trimtab_registry::text;
use trimtab_tls::{Role, RoleMapping};

use super::error::BackupError;
use super::file::SnapshotFile;
use crate::raft::initial_state::founded_with;
use crate::raft::membership::{Member, cluster_id};
use crate::raft::storage::files::CALLERS_FILE;
use crate::raft::storage::records::Identity;
use crate::raft::storage::recovery::check_complete;
use crate::raft::storage::store::Storage;

/// Default for [`RestoreOptions::jump`]. The old cluster cannot have made as many changes since the
/// snapshot: at 10,000 a second they take a day.
pub const REVISION_JUMP: u64 = 1_000_000_000;

/// Default for [`RestoreOptions::settle`]. Instances connect within 1 to 6 seconds, and search
/// their earlier registry for 5 more. Then they send keepalives or register again.
pub const SETTLE: Duration = Duration::from_secs(15);

/// Maximum log index, so that it never overflows.
const INDEX_MAX: u64 = 1 << 62;

#[derive(Debug, Clone)]
pub struct RestoreOptions {
    pub replica_id: u64,
    /// Address that others use for that replica.
    pub advertise: String,
    /// Added to the revisions, so that callers accept the new views as newer than the old ones.
    pub jump: u64,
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
    let own_role = Role::Replica(Some(options.replica_id));
    let is_own = |identity: &text::Identity| {
        RoleMapping::builtin(&identity.as_str().into()).as_ref() == Some(&own_role)
    };
    if registry.revoked().keys().any(is_own) {
        return Err(BackupError::Revoked {
            id: options.replica_id,
        });
    }

    let applied = registry.applied();
    let too_far = || BackupError::TooFar {
        index: applied.index,
        jump: options.jump,
    };
    let index = applied
        .index
        .checked_add(options.jump)
        .filter(|index| *index < INDEX_MAX)
        .ok_or_else(too_far)?;
    let at = Position {
        index,
        term: applied.term.saturating_add(1),
    };
    registry.rebase_revisions(at).map_err(|_| too_far())?;
    registry.suspect_all();

    let fresh = Identity::without_cluster(options.replica_id, rand::random());
    let founder = Member {
        address: options.advertise.clone(),
        disk_id: fresh.disk_id,
    };
    let founders = BTreeMap::from([(options.replica_id, founder)]);
    let identity = Identity {
        cluster_id: cluster_id(&founders),
        ..fresh
    };

    let founded = founded_with(&founders, &registry, snapshot.header.cluster_id);
    Storage::make(
        directory,
        identity,
        &founded.snapshot,
        &founded.hard_state,
        options.settle,
    )?;
    Ok(Restored {
        identity,
        revision: at.revision(),
    })
}

fn check_empty(directory: &Path) -> Result<(), BackupError> {
    let failed = |source| BackupError::File {
        action: "look into",
        path: directory.to_owned(),
        source,
    };
    let mut entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed(error)),
    };

    // The list of callers of a replica whose log was removed may stay: the same callers connect to
    // the new replica. A new ext4 volume has `lost+found`.
    let may_stay = |entry: &DirEntry| {
        let name = entry.file_name();
        name == CALLERS_FILE || name == "lost+found"
    };
    let Some(entry) = entries.find(|entry| !entry.as_ref().is_ok_and(may_stay)) else {
        return Ok(());
    };

    let found = entry.map_err(failed)?.file_name();
    // The remains of an interrupted restore or of a lost log have a more helpful error.
    check_complete(directory)?;
    Err(BackupError::NotEmpty {
        directory: directory.to_owned(),
        found: found.to_string_lossy().into_owned(),
    })
}
