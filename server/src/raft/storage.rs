//! A replica's durable state: its identity, vote, log and latest snapshot.
//!
//! # Layout
//!
//! The write-ahead log is split into segments, starting with `00000001.wal`. Each Raft round is a
//! single record that takes one write and one sync. Entries and hard state use the `raft` crate's
//! protobuf encoding.
//!
//! A segment's first record is a header containing the identity, hard state, snapshot reference and
//! log start. Segments are renamed into place after being synced, so creating one updates all of
//! this atomically. Snapshots are separate files, such as `12345.snapshot`, and are written before
//! the segment that references them.
//!
//! # Crash recovery
//!
//! New segments are prefilled with a marker byte so that syncs don't have to update file system
//! metadata. After a power loss, any unwritten sectors of the last record still contain the marker.
//! A record with a bad checksum is *torn* if it has such a sector and nothing follows it. Torn
//! records were never acknowledged and are discarded. Any other mismatch, including zeroed data, is
//! treated as damage and prevents startup.
//!
//! A file handle is never reused after a failed write, because a failed `fsync(2)` can leave
//! unwritten pages marked clean. Recovery drops the page cache, rereads the directory and rewrites
//! the last record.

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
