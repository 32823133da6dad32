//! Write-ahead log record types.

use std::fmt;

use prost::Message as _;
use prost::encoding::message::encode;
use raft::eraftpb::{Entry, HardState, SnapshotMetadata};
use trimtab_registry::replica::ReplicaId;

use super::framing;

/// The storage format version. Any other version is rejected.
pub(super) const FORMAT: u32 = 1;

/// The replica, disk and cluster that a data directory belongs to.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Identity {
    /// The replica ID, which never changes.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// A random nonzero ID generated when the directory is created. Peers use it to detect data
    /// loss.
    #[prost(fixed64, tag = "2")]
    pub disk_id: u64,
    /// The cluster ID, or 0 before bootstrapping.
    #[prost(fixed64, tag = "3")]
    pub cluster_id: u64,
}

impl Identity {
    /// Returns the identity for a directory that hasn't been bootstrapped, using `random` as its
    /// disk ID.
    pub fn without_cluster(replica_id: ReplicaId, random: u64) -> Self {
        Self {
            replica_id: replica_id.0,
            disk_id: random.max(1),
            cluster_id: 0,
        }
    }

    /// Returns the replica that owns the directory.
    pub fn replica(&self) -> ReplicaId {
        ReplicaId(self.replica_id)
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "replica {}", self.replica_id)?;
        match self.cluster_id {
            0 => f.write_str(" (no cluster yet)"),
            id => write!(f, " of cluster {id:016x}"),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LogPosition {
    /// The entry's log index.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(uint64, tag = "2")]
    pub term: u64,
}

/// Metadata describing a snapshot file.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SnapshotFile {
    #[prost(message, required, tag = "1")]
    pub(crate) metadata: SnapshotMetadata,
    #[prost(uint64, tag = "2")]
    pub(crate) length: u64,
    #[prost(fixed64, tag = "3")]
    pub(super) checksum: u64,
}

impl SnapshotFile {
    /// Returns the last log index that the snapshot covers.
    pub fn index(&self) -> u64 {
        self.metadata.index
    }
}

/// A segment's first record, which contains all state other than log entries.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SegmentHeader {
    #[prost(uint32, tag = "1")]
    pub(super) format: u32,
    /// The segment's file size.
    #[prost(uint64, tag = "2")]
    pub(super) segment_bytes: u64,
    #[prost(message, required, tag = "3")]
    pub(super) identity: Identity,
    /// The position of the Raft log's last entry when this segment was created.
    #[prost(message, required, tag = "4")]
    pub(super) log_end: LogPosition,
    /// The last compacted entry, which immediately precedes the log.
    #[prost(message, required, tag = "5")]
    pub(super) base: LogPosition,
    #[prost(message, required, tag = "6")]
    pub(super) hard_state: HardState,
    /// The latest snapshot, or `None` before bootstrapping.
    #[prost(message, optional, tag = "7")]
    pub(super) snapshot: Option<SnapshotFile>,
    /// How long to withhold views on the first startup after a restore, in milliseconds.
    #[prost(uint64, tag = "8")]
    pub(super) settle_ms: u64,
}

impl SegmentHeader {
    pub(super) fn new(identity: Identity) -> Self {
        Self {
            format: FORMAT,
            identity,
            ..Self::default()
        }
    }

    pub(super) fn to_record(&self) -> Vec<u8> {
        [framing::new_record(), self.encode_to_vec()].concat()
    }
}

/// A record that follows the segment header, containing either one Raft round or an end-of-segment
/// marker.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Batch {
    #[prost(message, optional, tag = "1")]
    pub(super) hard_state: Option<HardState>,
    /// The round's entries. Existing entries at or after the first new entry's index are discarded.
    #[prost(message, repeated, tag = "2")]
    pub(super) entries: Vec<Entry>,
    /// Marks the end of this segment, and is only written once the next segment exists. If the
    /// newest segment in a directory has this marker, a later segment is missing, for example after
    /// an incomplete copy.
    #[prost(bool, tag = "3")]
    pub(super) is_end: bool,
}

impl Batch {
    /// Encodes a round as a record without cloning its entries.
    pub(super) fn record(hard_state: &HardState, entries: &[Entry]) -> Vec<u8> {
        let mut record = framing::new_record();
        // These tags must match the field tags on `Batch`.
        encode(1, hard_state, &mut record);
        for entry in entries {
            encode(2, entry, &mut record);
        }
        record
    }

    /// Returns the end-of-segment record.
    pub(super) fn end_record() -> Vec<u8> {
        let end = Self {
            is_end: true,
            ..Self::default()
        };
        [framing::new_record(), end.encode_to_vec()].concat()
    }
}
