//! Production replica storage, wrapped to record log entries for the checks and to inject planted
//! bugs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use raft::eraftpb::{Entry, HardState, Snapshot};
use trimtab_registry::revision::Position;
use trimtab_registry::state::Registry;
use trimtab_server::callers::views::store::Views;
use trimtab_server::raft::entry::entry_command;
use trimtab_server::raft::storage::error::StorageError;
use trimtab_server::raft::storage::records::{LogPosition, SnapshotFile};
use trimtab_server::raft::storage::recovery::PersistedState;
use trimtab_server::raft::storage::store::{Round, Storage};
use trimtab_server::raft::traits::ReplicaStorage;

use super::observer::publish;
use crate::disk::Disk;
use crate::planted::PlantedBug;

/// A write that `AcknowledgeBeforeSync` has postponed.
#[derive(Debug)]
struct DeferredWrite {
    entries: Vec<Entry>,
    hard_state: HardState,
}

#[derive(Debug)]
pub(crate) struct SimulatedStore {
    storage: Storage,
    disk: Disk,
    planted: Option<PlantedBug>,
    /// Log entries not yet reported as applied.
    log: BTreeMap<u64, Entry>,
    /// Index of an installed snapshot that hasn't been reported yet.
    installed: Option<u64>,
    last_index: u64,
    /// Term and index of the last persisted entry or snapshot.
    pub(super) last: (u64, u64),
    unwritten: Option<DeferredWrite>,
    views: Arc<Views>,
    /// State for `PublishBeforeCommit`: a speculative registry and the indexes published early.
    early: (Registry, BTreeSet<u64>),
}

impl SimulatedStore {
    pub(crate) fn new(
        storage: Storage,
        disk: Disk,
        planted: Option<PlantedBug>,
        views: Arc<Views>,
    ) -> Self {
        Self {
            storage,
            disk,
            planted,
            log: BTreeMap::new(),
            installed: None,
            last_index: 0,
            last: (0, 0),
            unwritten: None,
            views,
            early: (Registry::new(), BTreeSet::new()),
        }
    }

    /// Returns what was applied since the last call: the snapshot, if one was installed, and the
    /// entries up to `applied`.
    pub(crate) fn applied(&mut self, applied: &Registry) -> (Option<u64>, Vec<Entry>) {
        let rest = self.log.split_off(&(applied.applied().index + 1));
        let entries = std::mem::replace(&mut self.log, rest);
        if self.planted == Some(PlantedBug::PublishBeforeCommit) {
            self.early.0 = applied.clone();
        }
        (self.installed.take(), entries.into_values().collect())
    }

    /// Whether a snapshot was restored and not reported yet.
    pub(crate) fn was_restored(&self) -> bool {
        self.installed.is_some()
    }

    /// Turns a write error caused by simulated power loss into a fatal one, so that the replica
    /// crashes instead of handling it as a disk failure.
    fn fatal_on_power_loss<T>(&self, result: Result<T, StorageError>) -> Result<T, StorageError> {
        if result.is_err() && self.disk.is_losing_power() {
            return Err(StorageError::Inconsistent {
                path: PathBuf::new(),
                reason: "the process was killed".to_owned(),
            });
        }
        result
    }

    fn write(
        &mut self,
        installed: Option<&Snapshot>,
        entries: &[Entry],
        hard_state: &HardState,
    ) -> Result<(), StorageError> {
        let mut entries = std::borrow::Cow::Borrowed(entries);
        if self.planted == Some(PlantedBug::LostTruncation) {
            let last = self.last_index;
            entries.to_mut().retain(|entry| entry.index > last);
        }
        if let Some(last) = entries.last() {
            self.last_index = last.index;
        }
        let saved = self.storage.save(Round {
            installed,
            entries: &entries,
            hard_state,
        });
        self.fatal_on_power_loss(saved)
    }

    fn record_last(&mut self, entries: &[Entry]) {
        if let Some(entry) = entries.last() {
            self.last = (entry.term, entry.index);
        }
    }

    fn record(&mut self, entry: &Entry) {
        self.log.insert(entry.index, entry.clone());
    }

    fn save_as_planted(&mut self, round: Round<'_>) -> Result<(), StorageError> {
        if let Some(snapshot) = round.installed {
            self.last_index = index_of(snapshot);
        }
        self.flush_deferred()?;
        match self.planted {
            Some(PlantedBug::AcknowledgeBeforeSync) if round.installed.is_none() => {
                self.unwritten = Some(DeferredWrite {
                    entries: round.entries.to_vec(),
                    hard_state: *round.hard_state,
                });
                Ok(())
            }
            Some(PlantedBug::ForgottenVote) if round.entries.is_empty() => {
                let forgetful = HardState {
                    vote: 0,
                    ..*round.hard_state
                };
                self.write(round.installed, round.entries, &forgetful)
            }
            _ => self.write(round.installed, round.entries, round.hard_state),
        }
    }

    fn flush_deferred(&mut self) -> Result<(), StorageError> {
        match self.unwritten.take() {
            Some(late) => self.write(None, &late.entries, &late.hard_state),
            None => Ok(()),
        }
    }

    /// Implements `PublishBeforeCommit`, which publishes entries that may never be committed.
    fn publish_early(&mut self) {
        let (registry, shown) = &mut self.early;
        let after = registry.applied().index;
        for entry in self.log.range(after + 1..).map(|(_, entry)| entry) {
            let at = Position {
                index: entry.index,
                term: entry.term,
            };
            let Ok(Some(command)) = entry_command(entry) else {
                registry.skip(at);
                continue;
            };
            let applied = registry.apply(at, &command);
            if shown.insert(entry.index) {
                publish(&self.views, registry, &applied.events);
            }
        }
    }
}

impl ReplicaStorage for SimulatedStore {
    fn storage(&mut self) -> &mut Storage {
        &mut self.storage
    }

    fn reopen(&mut self) -> Result<(), StorageError> {
        self.unwritten = None;
        let reopened = self.storage.reopen();
        self.fatal_on_power_loss(reopened)
    }

    fn load(&mut self) -> Result<Option<PersistedState>, StorageError> {
        let loaded = self.storage.load();
        let saved = self.fatal_on_power_loss(loaded)?;
        if let Some(saved) = &saved {
            let at = index_of(&saved.snapshot);
            // A new replica has no snapshot.
            self.installed = Some(at).filter(|at| *at > 0);
            self.last = position_of(&saved.snapshot);
            self.last_index = saved.entries.last().map_or(at, |entry| entry.index);
            self.log.clear();
            for entry in saved.entries.iter().filter(|entry| entry.index > at) {
                self.record(entry);
            }
            self.record_last(&saved.entries);
        }
        Ok(saved)
    }

    fn save(&mut self, round: Round<'_>) -> Result<(), StorageError> {
        self.save_as_planted(round)?;
        if let Some(snapshot) = round.installed {
            self.log.clear();
            self.installed = Some(index_of(snapshot));
            self.last = position_of(snapshot);
        }
        if let Some(first) = round.entries.first() {
            self.log.split_off(&first.index);
        }
        for entry in round.entries {
            self.record(entry);
        }
        self.record_last(round.entries);
        if self.planted == Some(PlantedBug::PublishBeforeCommit) {
            self.publish_early();
        }
        Ok(())
    }

    fn compact(
        &mut self,
        snapshot: SnapshotFile,
        base: LogPosition,
        hard_state: &HardState,
    ) -> Result<(), StorageError> {
        self.flush_deferred()?;
        let compacted = self.storage.compact(snapshot, base, hard_state);
        self.fatal_on_power_loss(compacted)
    }
}

fn index_of(snapshot: &Snapshot) -> u64 {
    position_of(snapshot).1
}

fn position_of(snapshot: &Snapshot) -> (u64, u64) {
    let metadata = snapshot.metadata.as_ref();
    metadata.map_or((0, 0), |metadata| (metadata.term, metadata.index))
}
