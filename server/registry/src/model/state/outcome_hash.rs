//! A running hash of command outcomes, used to detect replicas that apply the same log differently.
//!
//! Rejected commands stay in the Raft log. If a release changes a guard without a version gate,
//! upgraded replicas can accept a command that the others reject. Hashing the log entries wouldn't
//! detect this, since they're identical on every replica.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::model::state::Registry;

/// Number of log entries between hash checkpoints. Hashes can only be compared at the same log
/// index. Replicas in a busy cluster are rarely at the same index, but usually have the same latest
/// checkpoint.
const CHECKPOINT_ENTRIES: u64 = 1_024;

/// The running hash, and its value at the latest checkpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OutcomeHash {
    /// The hash of all entries applied so far.
    pub(crate) latest: u64,
    /// The hash of all entries before the last multiple of [`CHECKPOINT_ENTRIES`].
    pub(crate) checkpoint: u64,
}

impl OutcomeHash {
    /// Takes a checkpoint if one is due. Must be called before applying the entry at `next_index`.
    pub(crate) fn checkpoint_if_due(&mut self, applied_index: u64, next_index: u64) {
        if next_index / CHECKPOINT_ENTRIES > applied_index / CHECKPOINT_ENTRIES {
            self.checkpoint = self.latest;
        }
    }

    /// Mixes a named value, such as a group's weight, into the hash.
    pub(crate) fn mix(&mut self, name: &str, value: u64) {
        let seed = xxh3_64_with_seed(name.as_bytes(), self.latest);
        self.latest = xxh3_64_with_seed(&value.to_le_bytes(), seed);
    }
}

/// The outcome hash as of one log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexedHash {
    /// The index of the last entry that the hash covers.
    pub index: u64,
    /// The hash of all outcomes up to and including that entry.
    pub hash: u64,
}

impl Registry {
    /// Returns the hash at the last applied entry, followed by the hash at the latest checkpoint.
    ///
    /// Replicas with different hashes at the same index have diverged.
    pub fn outcome_hashes(&self) -> [IndexedHash; 2] {
        let latest = IndexedHash {
            index: self.applied.index,
            hash: self.outcome_hash.latest,
        };
        // A checkpoint is taken just before each multiple of `CHECKPOINT_ENTRIES` is applied, so it
        // covers the log up to the preceding entry.
        let checkpoint = IndexedHash {
            index: (latest.index - latest.index % CHECKPOINT_ENTRIES).saturating_sub(1),
            hash: self.outcome_hash.checkpoint,
        };
        [latest, checkpoint]
    }
}
