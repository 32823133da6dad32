//! Memory pressure levels, which indicate how close the replica is to its memory limit.

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum MemoryPressure {
    Normal,
    /// New callers are rejected, and responses to slow clients are paused.
    High,
    /// Like `High`, but slow clients are also disconnected.
    Critical,
}
