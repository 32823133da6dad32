//! A running hash of the applied log entries, by which replicas compare their logs.
//!
//! It covers the bytes of the entries and not the registry. So it is the same in all releases.

use std::collections::VecDeque;

use raft::eraftpb::{Entry, SnapshotMetadata};

/// This many hashes are kept. A replica that is further behind is compared when it has caught up.
const HASHES_MAX: usize = 16_384;

/// For each of the last applied entries: the hash of all entries up to it.
#[derive(Debug)]
pub(super) struct LogHashes {
    /// The index of the last applied entry.
    applied: u64,
    /// The hashes, newest first: the first one belongs to `applied`. There is always at least one.
    hashes: VecDeque<u64>,
}

impl LogHashes {
    /// Continues after the entries of a snapshot.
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

    /// The hash of all applied entries.
    pub(super) fn latest(&self) -> u64 {
        self.hashes.front().copied().unwrap_or_default()
    }

    /// The hash of all entries up to `index`. `None` if that entry is not applied yet, or too old.
    pub(super) fn at(&self, index: u64) -> Option<u64> {
        let age = usize::try_from(self.applied.checked_sub(index)?).ok()?;
        self.hashes.get(age).copied()
    }
}
