//! A replica's durable state: its identity, its vote, its log and its latest snapshot.
//!
//! The log is a write-ahead log in segments, `00000001.wal` and so on. One round of Raft is one
//! record, written and synced once. The first record of each segment, its head, has the rest of the
//! state: identity, hard state, snapshot, and where the log begins. A segment gets its name when
//! its first record is on disk. So a new segment changes all of that state at once. A snapshot is a
//! separate file, `12345.snapshot`, written before the segment that names it. Entries and hard
//! state are messages of the `raft` crate.
//!
//! A new segment is filled with a marker byte, so that a sync writes no metadata of the file
//! system. After a power loss any sectors of the newest record may be missing on disk; they still
//! have the marker then. A record with a wrong checksum is *torn* if one of its sectors has only
//! the marker and nothing follows it. It was never acknowledged, and the log ends before it.
//! Everything else is damage, zeros too, and the replica refuses to start.
//!
//! After a failed write the file handle is not used again: a failed sync leaves pages in the
//! system's cache that look written and are not (`fsync(2)`). The cache is dropped, the directory
//! is read again, and the last record is written again.

pub mod disk_usage;
pub mod error;
pub mod files;
mod framing;
pub(crate) mod private_files;
pub mod records;
pub mod recovery;
pub mod salvage;
pub mod snapshot_files;
pub mod store;
pub(crate) mod sync_times;

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
