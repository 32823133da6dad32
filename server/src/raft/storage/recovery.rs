//! Reads and checks a data directory. Nothing is skipped.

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
    /// Term, vote and a commit index. The true commit index may be higher.
    pub hard_state: HardState,
    /// The latest snapshot.
    pub snapshot: Snapshot,
    /// The log begins after this entry. It is not later than the snapshot.
    pub base: LogPosition,
    /// The entries after `base`, without a gap.
    pub entries: Vec<Entry>,
}

/// Reads the data directory of a stopped replica. Writes nothing.
pub fn read_stopped(directory: &Path) -> Result<(Identity, Option<PersistedState>), StorageError> {
    let missing = || StorageError::Missing {
        path: directory.to_owned(),
    };
    if !directory.is_dir() {
        return Err(missing());
    }

    let files: Arc<dyn Files> = Arc::new(DataDir::new(directory, true));
    files.lock().map_err(StorageError::io("open", directory))?;
    let found = load(directory, &files)?;
    if found.is_none() {
        check_unused(directory, files.as_ref())?;
    }
    found.ok_or_else(missing)
}

/// The names of the log and snapshot files in a directory.
pub(crate) fn files_in(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = DataDir::new(directory, true).list()?;
    names.retain(|name| is_segment_or_snapshot(name));
    Ok(names)
}

/// Whether the directory has the log of a replica.
pub fn has_log(directory: &Path) -> bool {
    let names = DataDir::new(directory, true).list().unwrap_or_default();
    names.iter().any(|name| segment_number(name).is_some())
}

/// Refuses a directory without a log that has other files of a replica. An interrupted restore or a
/// lost log leaves them.
pub fn check_complete(directory: &Path) -> Result<(), StorageError> {
    if has_log(directory) {
        Ok(())
    } else {
        check_unused(directory, &DataDir::new(directory, true))
    }
}

/// As [`check_complete`], for a directory that is known to have no log.
pub(super) fn check_unused(path: &Path, files: &dyn Files) -> Result<(), StorageError> {
    let names = files.list().map_err(StorageError::io("read", path))?;
    // Only snapshot files show that a log is missing. An unfinished segment is harmless: the first
    // start may have been interrupted while it wrote one.
    let is_snapshot = |name: &String| is_segment_or_snapshot(name) && name.contains(".snapshot");
    match names.into_iter().find(is_snapshot) {
        None => Ok(()),
        Some(found) => Err(StorageError::NoLog {
            path: path.to_owned(),
            found,
        }),
    }
}

/// Reads a directory. `None` if there is no log.
pub(super) fn load(
    path: &Path,
    files: &Arc<dyn Files>,
) -> Result<Option<(Identity, Option<PersistedState>)>, StorageError> {
    let Some(log) = Log::read(path, files.as_ref())? else {
        return Ok(None);
    };
    let Some(file) = &log.head.snapshot else {
        return Ok(Some((log.head.identity, None)));
    };

    let snapshots = SnapshotFiles {
        path: path.to_owned(),
        files: Arc::clone(files),
    };
    let saved = PersistedState {
        hard_state: log.head.hard_state,
        snapshot: Snapshot {
            data: snapshots.read(file)?,
            metadata: Some(file.metadata.clone()),
        },
        base: log.head.base,
        entries: log.entries,
    };

    match find_inconsistency(&saved) {
        None => Ok(Some((log.head.identity, Some(saved)))),
        Some(reason) => Err(StorageError::damaged(path, reason)),
    }
}

/// A log that was read from disk.
pub(super) struct Log {
    /// The head of the newest segment, updated by all records after it.
    pub(super) head: SegmentHeader,
    /// The segments that are still needed, oldest first.
    pub(super) segments: Vec<Segment>,
    /// All entries after the base.
    entries: Vec<Entry>,
    pub(super) tail: Tail,
}

/// A segment, and the last entry before it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) log_end: u64,
}

/// The decoded records of a segment.
struct SegmentContents {
    number: u64,
    head: SegmentHeader,
    batches: Vec<Batch>,
}

/// The end of the newest segment.
pub(super) struct Tail {
    pub(super) segment: Bytes,
    /// The offset of the segment's last valid record.
    pub(super) last_record: usize,
    /// The offset of the next record.
    pub(super) end: usize,
}

/// Records that don't continue the log before them.
#[derive(Debug, thiserror::Error)]
enum LogGap {
    #[error("it continues after entry {} of term {}, and the log before it ends at entry {} of term {}", .after.index, .after.term, .log_end.index, .log_end.term)]
    Segment {
        after: LogPosition,
        log_end: LogPosition,
    },
    #[error("entry {first} follows entry {end}")]
    Batch { first: u64, end: u64 },
}

impl Log {
    /// Reads the newest segment, and those before it that have entries after the log's base.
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
            return Err(StorageError::damaged(&next, "it is missing"));
        }

        // Read backwards until a segment begins at or before the base.
        let head = contents.head.clone();
        let mut segments = vec![contents];
        while let Some(oldest) = segments.last()
            && oldest.head.log_end.index > head.base.index
        {
            let number = oldest.number.saturating_sub(1);
            let (contents, _) = read_segment(path, files, number)?;
            segments.push(contents);
        }

        // Replay them forwards, from the last entry before the oldest one.
        let mut log = Self {
            head,
            segments: Vec::with_capacity(segments.len()),
            entries: Vec::new(),
            tail,
        };
        log.head.log_end = segments
            .last()
            .map(|oldest| oldest.head.log_end)
            .unwrap_or_default();
        for segment in segments.into_iter().rev() {
            let path = path.join(segment_name(segment.number));
            log.replay(segment.number, &segment.head, segment.batches)
                .map_err(|reason| StorageError::damaged(&path, reason))?;
        }

        let base = log.head.base.index;
        log.entries.retain(|entry| entry.index > base);
        Ok(Some(log))
    }

    /// Adds the records of the next segment to the log. Returns the reason if they do not continue
    /// it.
    fn replay(
        &mut self,
        number: u64,
        head: &SegmentHeader,
        batches: Vec<Batch>,
    ) -> Result<(), LogGap> {
        let log_end = self.head.log_end;
        if head.log_end != log_end {
            return Err(LogGap::Segment {
                after: head.log_end,
                log_end,
            });
        }

        self.segments.push(Segment {
            number,
            log_end: log_end.index,
        });
        self.head.hard_state = head.hard_state;

        for batch in batches {
            self.head.hard_state = batch.hard_state.unwrap_or(self.head.hard_state);
            let (Some(first), Some(last)) = (batch.entries.first(), batch.entries.last()) else {
                continue;
            };
            if first.index > self.head.log_end.index + 1 {
                let end = self.head.log_end.index;
                return Err(LogGap::Batch {
                    first: first.index,
                    end,
                });
            }

            self.head.log_end = LogPosition {
                index: last.index,
                term: last.term,
            };

            // A batch replaces all entries from its first index on, as Raft did when it was
            // written.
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
    let (payload, mut end) = first.ok_or_else(|| damaged_at(0, &"its first record is missing"))?;
    let head = SegmentHeader::decode(payload).map_err(|error| damaged_at(0, &error))?;
    if head.format != FORMAT {
        return Err(StorageError::Format {
            path,
            found: head.format,
            expected: FORMAT,
        });
    }
    if head.segment_bytes != segment.len() as u64 {
        let reason = format!(
            "it is cut short: it has {} bytes of {}",
            segment.len(),
            head.segment_bytes
        );
        return Err(StorageError::damaged(&path, reason));
    }

    let mut batches = Vec::new();
    let mut last_record = 0;
    while let Some((payload, next)) =
        framing::read(number, &segment, end).map_err(|reason| damaged_at(end, &reason))?
    {
        batches.push(Batch::decode(payload).map_err(|error| damaged_at(end, &error))?);
        last_record = end;
        end = next;
    }

    let tail = Tail {
        segment,
        last_record,
        end,
    };
    Ok((
        SegmentContents {
            number,
            head,
            batches,
        },
        tail,
    ))
}

/// Checks that valid records do not contradict each other. Raft would panic otherwise.
fn find_inconsistency(saved: &PersistedState) -> Option<String> {
    let metadata = saved.snapshot.metadata.clone().unwrap_or_default();
    let base = saved.base;
    let commit = saved.hard_state.commit;
    let last = saved.entries.last().map_or(base.index, |entry| entry.index);
    let at_snapshot = saved
        .entries
        .iter()
        .find(|entry| entry.index == metadata.index);
    // If the snapshot is not among the entries, it can only be at the base.
    let term = at_snapshot.map_or(base.term, |entry| entry.term);
    let expected = base.index + saved.entries.len() as u64;

    if last != expected {
        Some(format!("the log ends at entry {last}, not {expected}"))
    } else if !(base.index..=last).contains(&metadata.index) || term != metadata.term {
        Some(format!(
            "the snapshot is of entry {} of term {}, and the log goes from {} to {last}, with term {term} there",
            metadata.index, metadata.term, base.index
        ))
    } else if !(metadata.index..=last).contains(&commit) {
        Some(format!(
            "entry {commit} was committed, and the log goes from {} to {last}",
            metadata.index
        ))
    } else {
        None
    }
}
