//! Reads the data directory of a stopped replica, including uncommitted log entries.

use std::path::{Path, PathBuf};

use raft::eraftpb::Entry;
use trimtab_proto::internal::v1::{SnapshotFileHeader, SnapshotFileSource};
use trimtab_registry::revision::Position;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use super::error::{ApplyError, BackupError};
use crate::raft::entry::{State, decode_state, entry_command};
use crate::raft::message::check_entries;
use crate::raft::start::StartError;
use crate::raft::storage::error::StorageError;
use crate::raft::storage::records::Identity;
use crate::raft::storage::recovery::{StoredReplica, read_stopped};
use crate::raft::storage::salvage::salvage;

#[derive(Debug)]
pub struct StoppedReplica {
    /// The replica, cluster and disk IDs.
    pub identity: Identity,
    /// The snapshot's membership, and the registry after applying the entire log.
    pub state: State,
    pub snapshot: Position,
    /// Commit index known to this replica. The cluster's may be higher.
    pub commit: u64,
    /// Damage that would prevent a replica from starting in this directory, if any.
    pub damage: Option<Damage>,
}

/// A damaged file in a data directory.
#[derive(Debug)]
pub struct Damage {
    pub path: PathBuf,
    pub reason: String,
    /// Whether entries after the snapshot may be missing from the state.
    pub loses_entries: bool,
}

impl StoppedReplica {
    /// Reads the snapshot and applies the entire log, including entries that may be uncommitted.
    ///
    /// Only the other replicas could confirm whether the last entries were committed. Applying
    /// every entry preserves all acknowledged changes on this disk, but may also include changes
    /// whose outcome was unknown.
    ///
    /// # Errors
    ///
    /// Returns an error if the directory is unreadable or damaged, unless the damage only affects
    /// entries covered by the snapshot.
    pub fn read(directory: &Path) -> Result<Self, BackupError> {
        let replica = Self::read_up_to_damage(directory)?;
        match replica.damage {
            Some(Damage {
                path,
                reason,
                loses_entries: true,
            }) => Err(StorageError::Damaged { path, reason }.into()),
            _ => Ok(replica),
        }
    }

    /// Like [`StoppedReplica::read`], but stops at the first damaged entry instead of failing.
    pub fn read_up_to_damage(directory: &Path) -> Result<Self, BackupError> {
        let (identity, saved, damage) = match read_stopped(directory) {
            Ok(StoredReplica { identity, state }) => (identity, state, None),
            Err(StorageError::Damaged { path, reason }) => {
                let Some(salvaged) = salvage(directory) else {
                    return Err(BackupError::NothingReadable { path, reason });
                };
                let damage = Damage {
                    path,
                    reason,
                    loses_entries: !salvaged.is_complete,
                };
                (salvaged.identity, Some(salvaged.saved), Some(damage))
            }
            Err(error) => return Err(error.into()),
        };

        let saved = saved.ok_or_else(|| BackupError::NotBootstrapped {
            directory: directory.to_owned(),
        })?;
        check_entries(&saved).map_err(StartError::from)?;

        let unusable = |source| BackupError::State {
            path: directory.to_owned(),
            source,
        };
        let commit = saved.hard_state.commit;
        let mut state = decode_state(&saved.snapshot.data).map_err(unusable)?;
        let snapshot = state.registry.applied();
        apply_log(&mut state.registry, saved.entries).map_err(|source| BackupError::Apply {
            path: directory.to_owned(),
            source,
        })?;

        Ok(Self {
            identity,
            state,
            snapshot,
            commit,
            damage,
        })
    }

    /// Returns the position of the last log entry. To recover a lost cluster, pick the replica with
    /// the highest term, breaking ties by index.
    pub fn last(&self) -> Position {
        self.state.registry.applied()
    }

    /// Returns the number of entries beyond the known commit index.
    pub fn unconfirmed_entries(&self) -> u64 {
        self.last().index.saturating_sub(self.commit)
    }

    /// Returns the header for a snapshot file containing this state.
    pub fn header(&self, saved_at: Timestamp) -> SnapshotFileHeader {
        let source = match &self.damage {
            Some(damage) if damage.loses_entries => SnapshotFileSource::DamagedDirectory,
            _ => SnapshotFileSource::Directory,
        };
        SnapshotFileHeader {
            cluster_id: self.identity.cluster_id,
            saved_at_ms: saved_at.as_millis(),
            saved_by: self.identity.replica_id,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            source: source.into(),
            unconfirmed_entries: self.unconfirmed_entries(),
        }
    }
}

/// Applies the entries that `registry` hasn't applied yet, failing if one can't be decoded.
fn apply_log(registry: &mut Registry, entries: Vec<Entry>) -> Result<(), ApplyError> {
    for entry in entries {
        let at = Position {
            index: entry.index,
            term: entry.term,
        };
        if at.index <= registry.applied().index {
            continue;
        }

        // Membership changes are skipped because a restored cluster doesn't reuse the old members.
        let command = entry_command(&entry).map_err(|source| ApplyError {
            index: at.index,
            source,
        })?;
        let Some(command) = command else {
            registry.skip(at);
            continue;
        };
        // Ignore rejections. Every replica rejects the same commands, and nobody is waiting for the
        // result.
        let _ = registry.apply(at, &command);
    }
    Ok(())
}
