//! Positions in the replicated log. Every change in the registry is identified
//! by its position.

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
    /// The revision of a change made by the entry at this position.
    pub fn revision(self) -> Revision {
        Revision(self.index)
    }
}

/// The log index at which a change took effect: one global number that only
/// grows. 0 is before every change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub u64);

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
