//! A running hash of applied entries, which replicas use to compare their logs.
//!
//! It covers the raw entries rather than the resulting registry, so it's stable across releases.

use std::collections::VecDeque;

use raft::eraftpb::{Entry, SnapshotMetadata};

/// Number of hashes to retain. If a replica lags by more entries than this, its log can't be
/// checked until it catches up.
const HASHES_MAX: usize = 16_384;

/// The cumulative log hash at each recently applied index.
#[derive(Debug)]
pub(super) struct LogHashes {
    /// The index of the last applied entry.
    applied: u64,
    /// Hashes in reverse log order, starting at `applied`. Never empty.
    hashes: VecDeque<u64>,
}

impl LogHashes {
    /// Resumes hashing from a snapshot.
    pub(super) fn after(snapshot: &SnapshotMetadata) -> Self {
        Self {
            applied: snapshot.index,
            hashes: VecDeque::from([snapshot.log_hash]),
        }
    }

    /// Adds the next applied entry.
    pub(super) fn push(&mut self, entry: &Entry) {
        let fields = [
            self.latest(),
            entry.index,
            entry.term,
            entry.get_entry_type() as u64,
            trimtab_proto::checksum(&entry.context),
            trimtab_proto::checksum(&entry.data),
        ];
        let hash = trimtab_proto::checksum(fields.map(u64::to_le_bytes).as_flattened());

        self.hashes.truncate(HASHES_MAX - 1);
        self.hashes.push_front(hash);
        self.applied = entry.index;
    }

    /// Returns the hash of all applied entries.
    pub(super) fn latest(&self) -> u64 {
        self.hashes.front().copied().unwrap_or_default()
    }

    /// Returns the hash of all entries up to `index`, or `None` if that index is too old or hasn't
    /// been applied yet.
    pub(super) fn at(&self, index: u64) -> Option<u64> {
        let age = usize::try_from(self.applied.checked_sub(index)?).ok()?;
        self.hashes.get(age).copied()
    }
}
