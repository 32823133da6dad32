//! The contents of the records of the write-ahead log.

use std::fmt;

use prost::Message as _;
use prost::encoding::message::encode;
use raft::eraftpb::{Entry, HardState, SnapshotMetadata};
use trimtab_registry::replica::ReplicaId;

use super::framing;

/// The version of the format. Other versions are refused.
pub(super) const FORMAT: u32 = 1;

/// The replica, disk and cluster that a data directory belongs to.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Identity {
    /// The id of the replica. It never changes.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// The disk id: a random number that is generated with the directory. Never 0. Other replicas
    /// use it to detect a lost directory.
    #[prost(fixed64, tag = "2")]
    pub disk_id: u64,
    /// The id of the cluster. 0 if there is none yet.
    #[prost(fixed64, tag = "3")]
    pub cluster_id: u64,
}

impl Identity {
    /// The identity of a new directory, without a cluster. `random` becomes its disk id.
    pub fn without_cluster(replica_id: ReplicaId, random: u64) -> Self {
        Self {
            replica_id: replica_id.0,
            disk_id: random.max(1),
            cluster_id: 0,
        }
    }

    /// The replica that owns the directory.
    pub fn replica(&self) -> ReplicaId {
        ReplicaId(self.replica_id)
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "replica {}", self.replica_id)?;
        match self.cluster_id {
            0 => f.write_str(" of no cluster yet"),
            id => write!(f, " of cluster {id:016x}"),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LogPosition {
    /// The index of an entry.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(uint64, tag = "2")]
    pub term: u64,
}

/// The metadata of a snapshot file.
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
    /// The last entry in the snapshot.
    pub fn index(&self) -> u64 {
        self.metadata.index
    }
}

/// The first record of a segment: all state except the entries.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SegmentHeader {
    #[prost(uint32, tag = "1")]
    pub(super) format: u32,
    /// The length of the segment's file.
    #[prost(uint64, tag = "2")]
    pub(super) segment_bytes: u64,
    #[prost(message, required, tag = "3")]
    pub(super) identity: Identity,
    /// The last entry before the segment.
    #[prost(message, required, tag = "4")]
    pub(super) log_end: LogPosition,
    /// The log begins after this entry.
    #[prost(message, required, tag = "5")]
    pub(super) base: LogPosition,
    #[prost(message, required, tag = "6")]
    pub(super) hard_state: HardState,
    /// The latest snapshot. `None` if the replica has no cluster yet.
    #[prost(message, optional, tag = "7")]
    pub(super) snapshot: Option<SnapshotFile>,
    /// After a restore: the delay of the first start, in milliseconds.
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

/// Any other record: one round of Raft, or the end of a segment.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Batch {
    #[prost(message, optional, tag = "1")]
    pub(super) hard_state: Option<HardState>,
    /// The entries of the round. They replace all entries from the index of the first one on.
    #[prost(message, repeated, tag = "2")]
    pub(super) entries: Vec<Entry>,
    /// Set in the last record of a segment that another segment follows. A copy of the directory
    /// that lacks the next segment is detected by this flag.
    #[prost(bool, tag = "3")]
    pub(super) is_end: bool,
}

impl Batch {
    /// Encodes the record of a round without copying its entries.
    pub(super) fn record(hard_state: &HardState, entries: &[Entry]) -> Vec<u8> {
        let mut record = framing::new_record();
        // The numbers are the tags of the fields of `Batch`.
        encode(1, hard_state, &mut record);
        for entry in entries {
            encode(2, entry, &mut record);
        }
        record
    }

    /// The record that ends a segment.
    pub(super) fn end_record() -> Vec<u8> {
        let end = Self {
            is_end: true,
            ..Self::default()
        };
        [framing::new_record(), end.encode_to_vec()].concat()
    }
}
