//! A running hash of command outcomes, used to detect replicas that apply the same log differently.
//!
//! Rejected commands stay in the log, so a release that changes a guard without a version gate ends
//! up in a different state. The log hash can't detect this, since the entries are identical.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::model::state::Registry;

/// Number of entries between checkpoints. Replicas in a busy cluster are rarely at the same index,
/// but usually share a checkpoint.
const CHECKPOINT_ENTRIES: u64 = 1_024;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OutcomeHash {
    pub(crate) latest: u64,
    /// The hash of all entries before the last multiple of [`CHECKPOINT_ENTRIES`].
    pub(crate) checkpoint: u64,
}

impl OutcomeHash {
    /// Takes a checkpoint if one is due. Must be called before applying the entry at index `to`.
    pub(crate) fn advance(&mut self, from: u64, to: u64) {
        if to / CHECKPOINT_ENTRIES > from / CHECKPOINT_ENTRIES {
            self.checkpoint = self.latest;
        }
    }

    /// Mixes a named value, such as a group's weight, into the hash.
    pub(crate) fn add(&mut self, name: &str, value: u64) {
        let seed = xxh3_64_with_seed(name.as_bytes(), self.latest);
        self.latest = xxh3_64_with_seed(&value.to_le_bytes(), seed);
    }
}

impl Registry {
    /// Returns `(index, hash)` for the last applied entry and for the latest checkpoint.
    ///
    /// Replicas with different hashes at the same index have diverged.
    pub fn outcome_hashes(&self) -> [(u64, u64); 2] {
        let applied = self.applied.index;
        let checkpoint = (applied - applied % CHECKPOINT_ENTRIES).saturating_sub(1);
        [
            (applied, self.outcome_hash.latest),
            (checkpoint, self.outcome_hash.checkpoint),
        ]
    }
}
