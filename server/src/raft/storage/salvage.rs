//! Recovers what it can from a damaged data directory without modifying it.
//!
//! A replica needs all of its files intact to start, but reconstructing its state only requires the
//! snapshot and the entries after it.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{Entry, Snapshot};

use super::files::{DataDir, Files, segment_name, segment_number};
use super::framing::{self, Frame};
use super::records::{Batch, Identity, LogPosition, SegmentHeader};
use super::recovery::PersistedState;
use super::snapshot_files::SnapshotFiles;

/// The readable part of a damaged data directory.
#[derive(Debug)]
pub struct SalvagedLog {
    pub identity: Identity,
    /// The snapshot and subsequent entries, up to the first damaged one.
    pub saved: PersistedState,
    /// Whether the damage is confined to entries that the snapshot covers.
    pub is_complete: bool,
}

enum Record {
    SegmentHeader(Box<SegmentHeader>),
    Batch(Batch),
    /// Records may be missing here.
    Damage,
}

/// Reads the snapshot and as many subsequent entries as possible.
///
/// Returns `None` if the snapshot can't be read. The newest segment's header identifies the
/// snapshot, so that header must be readable too.
pub fn salvage(directory: &Path) -> Option<SalvagedLog> {
    let files: Arc<dyn Files> = Arc::new(DataDir::read_only(directory));
    files.lock().ok()?;
    let names = files.list().ok()?;
    let numbers = || names.iter().filter_map(|name| segment_number(name));
    let newest = numbers().max()?;
    // Visit the older segments by counting down, rather than by listing the files, so that a
    // missing segment fails to read and counts as damage. (A missing oldest segment is detected
    // later, from the next segment's header.) `take` bounds the work if a stray file has a much
    // lower number.
    let older = (numbers().min()?..newest).rev().take(names.len());

    let mut newest_records = read_records(files.as_ref(), newest);
    let Some(Record::SegmentHeader(header)) = newest_records.first() else {
        return None;
    };
    let header = SegmentHeader::clone(header);
    // An end record in the newest file shows that a later segment is missing.
    if matches!(newest_records.last(), Some(Record::Batch(last)) if last.is_end) {
        newest_records.push(Record::Damage);
    }

    let mut segments = vec![newest_records];
    segments.extend(older.map(|number| read_records(files.as_ref(), number)));

    let file = header.snapshot?;
    let base = LogPosition {
        index: file.metadata.index,
        term: file.metadata.term,
    };
    let mut hard_state = header.hard_state;
    let mut log = Replay {
        base,
        entries: Vec::new(),
        is_complete: false,
    };
    for record in segments.into_iter().rev().flatten() {
        if let Record::Batch(batch) = &record {
            hard_state = batch.hard_state.unwrap_or(hard_state);
        }
        log.add(record);
    }

    // Committed entries may have been lost, so clamp the commit index to the surviving log.
    let commit = hard_state.commit.max(header.hard_state.commit);
    hard_state.commit = commit.clamp(base.index, log.end().index);

    let path = directory.to_owned();
    let data = SnapshotFiles { path, files }.read(&file).ok()?;
    let metadata = Some(file.metadata);
    Some(SalvagedLog {
        identity: header.identity,
        is_complete: log.is_complete,
        saved: PersistedState {
            hard_state,
            snapshot: Snapshot { data, metadata },
            base,
            entries: log.entries,
        },
    })
}

/// The post-snapshot entries reconstructed so far.
struct Replay {
    /// The last entry in the snapshot.
    base: LogPosition,
    entries: Vec<Entry>,
    /// Whether `entries` is complete so far. Cleared by damage, and set again if a later record
    /// shows that nothing needed was lost.
    is_complete: bool,
}

impl Replay {
    fn end(&self) -> LogPosition {
        self.entries.last().map_or(self.base, |last| LogPosition {
            index: last.index,
            term: last.term,
        })
    }

    fn add(&mut self, record: Record) {
        match record {
            Record::Damage => self.is_complete = false,
            // All entries before this segment are in the snapshot or were replaced, so earlier
            // damage does not matter.
            Record::SegmentHeader(header) if header.log_end.index <= self.base.index => {
                self.entries.clear();
                self.is_complete = true;
            }
            // By Raft's log matching property, no entries were lost to earlier damage if this
            // segment starts exactly where the replayed entries end.
            Record::SegmentHeader(header) => self.is_complete = header.log_end == self.end(),
            Record::Batch(batch) => self.add_entries(batch.entries),
        }
    }

    /// Appends a batch's entries, unless earlier entries may be missing.
    fn add_entries(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first().map(|entry| entry.index) else {
            return;
        };

        // A batch replaces all entries from its first index on. If it starts no later than the
        // first entry after the snapshot, it replaces any damaged entries too, and the log is
        // complete again.
        let base = self.base.index;
        let continues_log = self.is_complete && first <= self.end().index + 1;
        self.is_complete = continues_log || first <= base + 1;
        if !self.is_complete {
            return;
        }

        let kept = self.entries.partition_point(|entry| entry.index < first);
        self.entries.truncate(kept);
        self.entries
            .extend(entries.into_iter().filter(|entry| entry.index > base));
    }
}

/// Reads a segment's records, skipping ahead to the next valid header after any damage.
fn read_records(files: &dyn Files, number: u64) -> Vec<Record> {
    let Ok(segment) = files.read(&segment_name(number)).map(Bytes::from) else {
        return vec![Record::Damage];
    };

    let mut records = Vec::new();
    let mut next = Some(0);
    while let Some(offset) = next {
        next = match framing::read(number, &segment, offset) {
            Ok(Some(Frame {
                payload,
                next_offset,
            })) => {
                let record = match offset {
                    0 => SegmentHeader::decode(payload)
                        .map(|header| Record::SegmentHeader(Box::new(header))),
                    _ => Batch::decode(payload).map(Record::Batch),
                };
                records.push(record.unwrap_or(Record::Damage));
                Some(next_offset)
            }
            Ok(None) => None,
            Err(_) => {
                records.push(Record::Damage);
                framing::next_header(number, &segment, offset)
            }
        };
    }

    let is_truncated = match records.first() {
        Some(Record::SegmentHeader(header)) => header.segment_bytes != segment.len() as u64,
        Some(_) => false,
        None => true,
    };
    if is_truncated {
        records.push(Record::Damage);
    }
    records
}
