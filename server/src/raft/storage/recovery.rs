//! Loads and validates a data directory. Damaged records are always reported, never skipped.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{Entry, HardState, Snapshot};

use super::error::StorageError;
use super::files::{DataDir, Files, is_segment_or_snapshot, segment_name, segment_number};
use super::framing;
use super::snapshot_files::SnapshotFiles;
use crate::raft::storage::records::{Batch, FORMAT, Identity, LogPosition, SegmentHeader};

/// The state that a replica starts from.
#[derive(Debug, Clone, PartialEq)]
pub struct PersistedState {
    /// The term, vote and commit index. The cluster's actual commit index may be higher.
    pub hard_state: HardState,
    /// The latest snapshot.
    pub snapshot: Snapshot,
    /// The last compacted entry, which is at or before the snapshot's index.
    pub base: LogPosition,
    /// The contiguous entries after `base`.
    pub entries: Vec<Entry>,
}

/// The contents of a data directory.
#[derive(Debug)]
pub struct StoredReplica {
    pub identity: Identity,
    /// `None` until the replica has created or joined a cluster.
    pub state: Option<PersistedState>,
}

/// Reads a stopped replica's data directory without modifying it.
pub fn read_stopped(directory: &Path) -> Result<StoredReplica, StorageError> {
    let missing = || StorageError::Missing {
        path: directory.to_owned(),
    };
    if !directory.is_dir() {
        return Err(missing());
    }

    let files: Arc<dyn Files> = Arc::new(DataDir::read_only(directory));
    files.lock().map_err(StorageError::io("open", directory))?;
    let stored = load(directory, &files)?;
    if stored.is_none() {
        check_no_snapshots(directory, files.as_ref())?;
    }
    stored.ok_or_else(missing)
}

/// Returns the names of the log and snapshot files in a directory.
pub(crate) fn files_in(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = DataDir::read_only(directory).list()?;
    names.retain(|name| is_segment_or_snapshot(name));
    Ok(names)
}

/// Returns whether the directory contains any log segments.
pub fn has_log(directory: &Path) -> bool {
    let names = DataDir::read_only(directory).list().unwrap_or_default();
    names.iter().any(|name| segment_number(name).is_some())
}

/// Rejects a directory that contains snapshots but no log, which indicates an interrupted restore
/// or a lost log.
pub fn check_complete(directory: &Path) -> Result<(), StorageError> {
    if has_log(directory) {
        Ok(())
    } else {
        check_no_snapshots(directory, &DataDir::read_only(directory))
    }
}

/// Like [`check_complete`], for a directory already known to have no log.
pub(super) fn check_no_snapshots(path: &Path, files: &dyn Files) -> Result<(), StorageError> {
    let names = files.list().map_err(StorageError::io("read", path))?;
    // A snapshot file proves that the directory should have a log. A temporary segment doesn't,
    // because an interrupted first startup can leave one behind.
    let is_snapshot = |name: &String| is_segment_or_snapshot(name) && name.contains(".snapshot");
    match names.into_iter().find(is_snapshot) {
        None => Ok(()),
        Some(found) => Err(StorageError::NoLog {
            path: path.to_owned(),
            found,
        }),
    }
}

/// Loads a data directory, returning `None` if it has no log.
pub(super) fn load(
    path: &Path,
    files: &Arc<dyn Files>,
) -> Result<Option<StoredReplica>, StorageError> {
    let Some(log) = Log::read(path, files.as_ref())? else {
        return Ok(None);
    };
    let Some(file) = &log.header.snapshot else {
        return Ok(Some(StoredReplica {
            identity: log.header.identity,
            state: None,
        }));
    };

    let snapshots = SnapshotFiles {
        path: path.to_owned(),
        files: Arc::clone(files),
    };
    let state = PersistedState {
        hard_state: log.header.hard_state,
        snapshot: Snapshot {
            data: snapshots.read(file)?,
            metadata: Some(file.metadata.clone()),
        },
        base: log.header.base,
        entries: log.entries,
    };

    match find_inconsistency(&state) {
        None => Ok(Some(StoredReplica {
            identity: log.header.identity,
            state: Some(state),
        })),
        Some(reason) => Err(StorageError::damaged(path, reason)),
    }
}

/// A log loaded from disk.
pub(super) struct Log {
    /// The newest segment's header, updated to reflect the records after it.
    pub(super) header: SegmentHeader,
    /// The segments that are still needed, oldest first.
    pub(super) segments: Vec<Segment>,
    /// All entries after the base.
    entries: Vec<Entry>,
    pub(super) tail: Tail,
}

/// A segment's number and the index of the last entry before it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) log_end: u64,
}

/// A segment's decoded records.
struct SegmentContents {
    number: u64,
    header: SegmentHeader,
    batches: Vec<Batch>,
}

/// The end of the newest segment.
pub(super) struct Tail {
    pub(super) segment: Bytes,
    /// The offset of the segment's last valid record.
    pub(super) last_record: usize,
    /// The offset at which to write the next record.
    pub(super) end: usize,
}

/// A discontinuity in the log.
#[derive(Debug, thiserror::Error)]
enum LogGap {
    #[error("the segment starts after entry {} (term {}), but the preceding log ends at entry {} \
         (term {})", .after.index, .after.term, .log_end.index, .log_end.term)]
    Segment {
        after: LogPosition,
        log_end: LogPosition,
    },
    #[error("entry {first} follows entry {end}")]
    Batch { first: u64, end: u64 },
}

impl Log {
    /// Reads the newest segment, plus any older segments that contain uncompacted entries.
    pub(super) fn read(path: &Path, files: &dyn Files) -> Result<Option<Self>, StorageError> {
        let names = files.list().map_err(StorageError::io("read", path))?;
        let Some(newest) = names.iter().filter_map(|name| segment_number(name)).max() else {
            return Ok(None);
        };

        let (contents, tail) = read_segment(path, files, newest)?;
        // An end record is written only after the next segment is durable. If the newest file has
        // one, a later segment was lost.
        if contents.batches.last().is_some_and(|last| last.is_end) {
            let next = path.join(segment_name(newest + 1));
            return Err(StorageError::damaged(&next, "file is missing"));
        }

        // Read older segments, newest first, until we reach one that starts at or before the last
        // compacted entry (`base`).
        let header = contents.header.clone();
        let mut segments = vec![contents];
        while let Some(oldest) = segments.last()
            && oldest.header.log_end.index > header.base.index
        {
            let number = oldest.number.saturating_sub(1);
            let (contents, _) = read_segment(path, files, number)?;
            segments.push(contents);
        }

        // Replay the segments in order, starting from the position just before the oldest.
        let mut log = Self {
            header,
            segments: Vec::with_capacity(segments.len()),
            entries: Vec::new(),
            tail,
        };
        log.header.log_end = segments
            .last()
            .map(|oldest| oldest.header.log_end)
            .unwrap_or_default();
        for segment in segments.into_iter().rev() {
            let path = path.join(segment_name(segment.number));
            log.replay(segment.number, &segment.header, segment.batches)
                .map_err(|reason| StorageError::damaged(&path, reason))?;
        }

        let base = log.header.base.index;
        log.entries.retain(|entry| entry.index > base);
        Ok(Some(log))
    }

    /// Appends a segment's records to the log, failing if they aren't contiguous with it.
    fn replay(
        &mut self,
        number: u64,
        header: &SegmentHeader,
        batches: Vec<Batch>,
    ) -> Result<(), LogGap> {
        let log_end = self.header.log_end;
        if header.log_end != log_end {
            return Err(LogGap::Segment {
                after: header.log_end,
                log_end,
            });
        }

        self.segments.push(Segment {
            number,
            log_end: log_end.index,
        });
        self.header.hard_state = header.hard_state;

        for batch in batches {
            self.header.hard_state = batch.hard_state.unwrap_or(self.header.hard_state);
            let (Some(first), Some(last)) = (batch.entries.first(), batch.entries.last()) else {
                continue;
            };
            if first.index > self.header.log_end.index + 1 {
                let end = self.header.log_end.index;
                return Err(LogGap::Batch {
                    first: first.index,
                    end,
                });
            }

            self.header.log_end = LogPosition {
                index: last.index,
                term: last.term,
            };

            // Truncate from the batch's first index, as Raft did when the batch was written.
            let first_index = first.index;
            let kept = self
                .entries
                .partition_point(|entry| entry.index < first_index);
            self.entries.truncate(kept);
            self.entries.extend(batch.entries);
        }
        Ok(())
    }
}

fn read_segment(
    path: &Path,
    files: &dyn Files,
    number: u64,
) -> Result<(SegmentContents, Tail), StorageError> {
    let name = segment_name(number);
    let path = path.join(&name);
    let segment = files.read(&name).map_err(StorageError::reading(&path))?;
    let segment = Bytes::from(segment);

    let damaged_at = |offset, reason: &dyn ToString| {
        let reason = format!("at byte {offset}: {}", reason.to_string());
        StorageError::damaged(&path, reason)
    };

    let first = framing::read(number, &segment, 0).map_err(|reason| damaged_at(0, &reason))?;
    let header_frame = first.ok_or_else(|| damaged_at(0, &"missing segment header"))?;
    let header =
        SegmentHeader::decode(header_frame.payload).map_err(|error| damaged_at(0, &error))?;
    if header.format != FORMAT {
        return Err(StorageError::Format {
            path,
            found: header.format,
            expected: FORMAT,
        });
    }
    if header.segment_bytes != segment.len() as u64 {
        let reason = format!(
            "file is {} bytes, expected {}",
            segment.len(),
            header.segment_bytes
        );
        return Err(StorageError::damaged(&path, reason));
    }

    let mut batches = Vec::new();
    let mut last_record = 0;
    let mut end = header_frame.next_offset;
    while let Some(frame) =
        framing::read(number, &segment, end).map_err(|reason| damaged_at(end, &reason))?
    {
        batches.push(Batch::decode(frame.payload).map_err(|error| damaged_at(end, &error))?);
        last_record = end;
        end = frame.next_offset;
    }

    let tail = Tail {
        segment,
        last_record,
        end,
    };
    Ok((
        SegmentContents {
            number,
            header,
            batches,
        },
        tail,
    ))
}

/// Checks that the snapshot, entries and commit index agree, and describes the problem if they
/// don't. Raft would panic on such a state, even if each record is valid on its own.
fn find_inconsistency(state: &PersistedState) -> Option<String> {
    let metadata = state.snapshot.metadata.clone().unwrap_or_default();
    let base = state.base;
    let commit = state.hard_state.commit;
    let last = state.entries.last().map_or(base.index, |entry| entry.index);
    let at_snapshot = state
        .entries
        .iter()
        .find(|entry| entry.index == metadata.index);
    // If the snapshot's last entry isn't in `entries`, it must be the last compacted entry
    // (`base`).
    let term = at_snapshot.map_or(base.term, |entry| entry.term);
    let expected = base.index + state.entries.len() as u64;

    if last != expected {
        Some(format!("the log ends at entry {last}, not {expected}"))
    } else if !(base.index..=last).contains(&metadata.index) || term != metadata.term {
        Some(format!(
            "the snapshot at entry {} (term {}) does not match the log, which spans {} to {last} \
             and has term {term} there",
            metadata.index, metadata.term, base.index
        ))
    } else if !(metadata.index..=last).contains(&commit) {
        Some(format!(
            "commit index {commit} is outside the log range {} to {last}",
            metadata.index
        ))
    } else {
        None
    }
}
