//! How near this replica is to its memory limit. The overload manager sets it.

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum MemoryPressure {
    Normal,
    /// New callers are refused. Responses to clients that read slowly wait.
    High,
    /// Clients that read slowly also lose their connections.
    Critical,
}
