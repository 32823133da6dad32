//! The in-memory log, which implements the `raft` crate's storage trait.
//!
//! It mirrors the entries that are on disk, or will be by the end of the current round. The `raft`
//! crate buffers newer entries itself. Snapshot data isn't kept in memory, and is read from disk
//! when a follower needs it.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};
use raft::{GetEntriesContext, RaftState, StorageError};
use trimtab_registry::replica::ReplicaId;

use super::membership::contains_member;
use crate::raft::storage::records::LogPosition;

/// Approximate per-entry overhead, in addition to the entry's data.
const ENTRY_OVERHEAD_BYTES: u64 = 32;

/// The latest snapshot's metadata and all later entries, plus some earlier entries for slightly
/// lagging followers.
#[derive(Debug)]
pub struct Log {
    hard_state: HardState,
    /// The latest snapshot, without its data.
    snapshot: Snapshot,
    snapshot_bytes: u64,
    /// The last compacted entry, which immediately precedes `entries`.
    base: LogPosition,
    entries: VecDeque<Entry>,
    /// The log index at which each member was added. A member is never sent a snapshot that was
    /// taken before it joined.
    join_indexes: BTreeMap<ReplicaId, u64>,
    /// Set when Raft wants to send a member a snapshot, but the latest snapshot is too old for that
    /// member.
    needs_newer_snapshot: Cell<bool>,
}

impl Log {
    /// Creates a log from validated on-disk state.
    pub fn new(
        hard_state: HardState,
        snapshot: Snapshot,
        base: LogPosition,
        entries: Vec<Entry>,
    ) -> Self {
        let (snapshot, snapshot_bytes) = without_data(snapshot);
        Self {
            hard_state,
            snapshot,
            snapshot_bytes,
            base,
            entries: entries.into_iter().map(deep_copy).collect(),
            join_indexes: BTreeMap::new(),
            needs_newer_snapshot: Cell::new(false),
        }
    }

    pub fn first(&self) -> u64 {
        self.base.index + 1
    }

    pub fn last(&self) -> u64 {
        self.base.index + self.entries.len() as u64
    }

    /// Returns the latest snapshot, without its data.
    pub fn latest_snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Returns the latest snapshot's size in bytes.
    pub fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes
    }

    /// Records the log index at which each current member was added.
    pub fn set_join_indexes(&mut self, join_indexes: impl Iterator<Item = (ReplicaId, u64)>) {
        self.join_indexes = join_indexes.collect();
    }

    /// Returns whether a member needs a newer snapshot than the latest one.
    pub fn needs_newer_snapshot(&self) -> bool {
        self.needs_newer_snapshot.get()
    }

    /// Appends persisted entries. Existing entries at or after the first new entry's index are
    /// discarded.
    pub fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else {
            return;
        };

        let keep = first.index.saturating_sub(self.first());
        self.entries
            .truncate(usize::try_from(keep).unwrap_or(usize::MAX));
        self.entries.extend(entries.into_iter().map(deep_copy));
    }

    /// Replaces the entire log with a snapshot from the leader.
    pub fn install(&mut self, snapshot: Snapshot) {
        self.base = LogPosition {
            index: snapshot.get_metadata().index,
            term: snapshot.get_metadata().term,
        };
        self.entries = VecDeque::new();
        let (snapshot, snapshot_bytes) = without_data(snapshot);
        self.snapshot = snapshot;
        self.snapshot_bytes = snapshot_bytes;
    }

    /// Records a new local snapshot and discards entries up to and including `base`.
    pub fn compact(&mut self, snapshot: SnapshotMetadata, snapshot_bytes: u64, base: LogPosition) {
        let removed = base.index.saturating_sub(self.base.index);
        let count = usize::try_from(removed).unwrap_or(usize::MAX);
        self.entries.drain(..count.min(self.entries.len()));

        self.base = base;
        self.snapshot.metadata = Some(snapshot);
        self.snapshot_bytes = snapshot_bytes;
        self.needs_newer_snapshot.set(false);
    }

    /// Returns the term of the entry at `index`, if known.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        if index == self.snapshot.get_metadata().index {
            return Some(self.snapshot.get_metadata().term);
        }
        Some(self.entry(index)?.term)
    }

    /// Returns the last entry to discard after taking a snapshot at index `applied`. Some of the
    /// entries that the snapshot covers are kept: at most `entries_max` of them, totaling at most
    /// `bytes_max`.
    pub fn compaction_point(
        &self,
        applied: u64,
        entries_max: u64,
        bytes_max: u64,
    ) -> Option<LogPosition> {
        let mut index = applied;
        let mut kept_bytes = 0;
        while index > self.base.index && applied - index < entries_max {
            kept_bytes += entry_size(self.entry(index)?);
            if kept_bytes > bytes_max {
                break;
            }
            index -= 1;
        }
        let term = self.term_at(index)?;
        Some(LogPosition { index, term })
    }

    /// Returns the total size in bytes of the entries after `index`.
    pub fn bytes_after(&self, index: u64) -> u64 {
        let first = (index + 1).max(self.first());
        (first..=self.last())
            .filter_map(|index| self.entry(index))
            .map(entry_size)
            .sum()
    }

    fn entry(&self, index: u64) -> Option<&Entry> {
        let offset = usize::try_from(index.checked_sub(self.first())?).ok()?;
        self.entries.get(offset)
    }
}

impl raft::Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let members: ConfState = self.snapshot.get_metadata().get_conf_state().clone();
        Ok(RaftState::new(self.hard_state, members))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.first() {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last() + 1 {
            return Err(StorageError::Unavailable.into());
        }

        let max_size = max_size.into().unwrap_or(raft::NO_LIMIT);
        let mut size: u64 = 0;
        let mut entries = Vec::new();
        for index in low..high {
            let entry = self.entry(index).ok_or(StorageError::Unavailable)?;
            size = size.saturating_add(entry_size(entry));
            // Always return at least one entry, or an oversized entry would block replication.
            if size > max_size && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if let Some(term) = self.term_at(index) {
            return Ok(term);
        }
        if index < self.first() {
            return Err(StorageError::Compacted.into());
        }
        Err(StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns the latest snapshot if it's recent enough for replica `to`. The data is omitted here
    /// and read from disk when the message is sent.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let metadata = self.snapshot.get_metadata();
        // The snapshot must have been taken after the receiver joined. An older snapshot either
        // omits the receiver, which would then ignore it, or lists a previous replica with the same
        // ID. In both cases, Raft has to wait for a newer snapshot.
        let join_index = self
            .join_indexes
            .get(&ReplicaId(to))
            .copied()
            .unwrap_or(u64::MAX);
        let includes_receiver = metadata.index >= join_index
            && contains_member(metadata.get_conf_state(), ReplicaId(to));

        if metadata.index < request_index || !includes_receiver {
            self.needs_newer_snapshot.set(true);
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        Ok(self.snapshot.clone())
    }
}

fn without_data(mut snapshot: Snapshot) -> (Snapshot, u64) {
    let data = std::mem::take(&mut snapshot.data);
    (snapshot, data.len() as u64)
}

/// Returns the number of bytes that an entry counts toward message and log size limits.
pub fn entry_size(entry: &Entry) -> u64 {
    ENTRY_OVERHEAD_BYTES + (entry.data.len() + entry.context.len()) as u64
}

/// Deep-copies an entry so that it doesn't keep a much larger network buffer alive.
fn deep_copy(entry: Entry) -> Entry {
    Entry {
        data: Bytes::copy_from_slice(&entry.data),
        context: Bytes::copy_from_slice(&entry.context),
        ..entry
    }
}

#[cfg(test)]
mod tests {
    use raft::Storage as _;

    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry {
            index,
            term,
            data: vec![0; 10].into(),
            ..Entry::default()
        }
    }

    fn snapshot(index: u64, term: u64) -> Snapshot {
        let mut snapshot = Snapshot::default();
        snapshot.mut_metadata().index = index;
        snapshot.mut_metadata().term = term;
        snapshot.mut_metadata().mut_conf_state().voters = vec![1, 2];
        snapshot.data = vec![7].into();
        snapshot
    }

    fn log() -> Log {
        let base = LogPosition { index: 4, term: 1 };
        let entries = (5..=9).map(|index| entry(index, 2)).collect();
        let mut log = Log::new(HardState::default(), snapshot(6, 2), base, entries);
        log.set_join_indexes([(ReplicaId(1), 1), (ReplicaId(2), 1)].into_iter());
        log
    }

    fn taken(log: &Log, low: u64, high: u64, max_size: u64) -> raft::Result<Vec<u64>> {
        let entries = log.entries(low, high, max_size, GetEntriesContext::empty(false))?;
        Ok(entries.iter().map(|entry| entry.index).collect())
    }

    #[test]
    fn terms_and_entries_are_known_from_the_base_to_the_last_index() {
        let log = log();
        assert_eq!(log.first_index(), Ok(5));
        assert_eq!(log.last_index(), Ok(9));
        assert_eq!(log.term(3), Err(StorageError::Compacted.into()));
        assert_eq!(log.term(4), Ok(1));
        assert_eq!(log.term(9), Ok(2));
        assert_eq!(log.term(10), Err(StorageError::Unavailable.into()));
        assert_eq!(taken(&log, 4, 6, 1000), Err(StorageError::Compacted.into()));
        assert_eq!(taken(&log, 5, 8, 1000), Ok(vec![5, 6, 7]));
        assert_eq!(taken(&log, 5, 10, 0), Ok(vec![5]));
        assert_eq!(taken(&log, 5, 10, 90), Ok(vec![5, 6]));
    }

    #[test]
    fn append_truncates_conflicting_entries() {
        let mut log = log();
        log.append(vec![entry(7, 3), entry(8, 3)]);
        assert_eq!(log.last(), 8);
        assert_eq!(log.term_at(6), Some(2));
        assert_eq!(log.term_at(7), Some(3));
        assert_eq!(log.term_at(9), None);
    }

    #[test]
    fn compaction_keeps_some_entries_for_slow_followers() {
        let mut log = log();
        assert_eq!(
            log.compaction_point(9, 2, 1000),
            Some(LogPosition { index: 7, term: 2 })
        );
        assert_eq!(
            log.compaction_point(9, 9, 1000),
            Some(LogPosition { index: 4, term: 1 })
        );
        assert_eq!(
            log.compaction_point(9, 9, 50),
            Some(LogPosition { index: 8, term: 2 })
        );
        let metadata = snapshot(9, 2).get_metadata().clone();
        log.compact(metadata, 0, LogPosition { index: 7, term: 2 });
        assert_eq!((log.first(), log.last()), (8, 9));
        assert_eq!(log.term_at(7), Some(2));
        assert_eq!(log.term_at(6), None);
    }

    #[test]
    fn snapshot_must_be_recent_enough_and_include_its_receiver() {
        let log = log();
        let unavailable = StorageError::SnapshotTemporarilyUnavailable;
        let taken = log
            .snapshot(6, 2)
            .map(|snapshot| snapshot.get_metadata().index);
        assert_eq!((taken, log.snapshot_bytes()), (Ok(6), 1));
        assert_eq!(log.snapshot(0, 3), Err(unavailable.into()));
        let unavailable = StorageError::SnapshotTemporarilyUnavailable;
        assert_eq!(log.snapshot(7, 2), Err(unavailable.into()));
    }

    #[test]
    fn snapshot_from_before_a_member_was_added_is_not_sent_to_it() {
        let mut log = log();
        // Replica 2 was readmitted after the snapshot, which lists its predecessor.
        log.set_join_indexes([(ReplicaId(1), 1), (ReplicaId(2), 7)].into_iter());
        let unavailable = StorageError::SnapshotTemporarilyUnavailable;
        assert!(!log.needs_newer_snapshot());
        assert_eq!(log.snapshot(0, 2), Err(unavailable.into()));
        assert!(log.needs_newer_snapshot());
        let metadata = snapshot(8, 2).get_metadata().clone();
        log.compact(metadata, 0, LogPosition { index: 7, term: 2 });
        assert!(!log.needs_newer_snapshot());
        assert!(log.snapshot(0, 2).is_ok());
    }

    #[test]
    fn installed_snapshot_replaces_the_log() {
        let mut log = log();
        log.install(snapshot(20, 5));
        assert_eq!((log.first(), log.last()), (21, 20));
        assert_eq!(log.term_at(20), Some(5));
        log.append(vec![entry(21, 5)]);
        assert_eq!(log.last(), 21);
    }
}
