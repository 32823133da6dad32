//! Log positions and revisions, which identify every change to the registry.

use std::fmt;

/// The position of an entry in the replicated log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The entry's index.
    pub index: u64,
    /// The term of the leader that appended it.
    pub term: u64,
}

impl Position {
    /// Returns the revision assigned to changes made by this entry.
    pub fn revision(self) -> Revision {
        Revision(self.index)
    }
}

/// The log index at which a change took effect.
///
/// Revisions increase monotonically across the whole registry, and 0 precedes every change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub u64);

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
