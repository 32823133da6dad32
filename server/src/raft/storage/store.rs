//! The log and the snapshots of a replica, open for writing.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message as _;
use raft::eraftpb::{Entry, HardState, Snapshot};

use super::error::StorageError;
use super::files::{
    DataDir, Files, WriteAt, is_segment_or_snapshot, is_temp_file, segment_name, segment_number,
    snapshot_index, snapshot_name, temp_name,
};
use super::framing::{self, SECTOR_BYTES, UNUSED};
use super::recovery::{self, Log, PersistedState, Segment, check_unused};
use super::snapshot_files::SnapshotFiles;
use super::sync_times::SyncTimes;
use crate::raft::storage::records::{Batch, Identity, LogPosition, SegmentHeader, SnapshotFile};

/// The length of a segment, unless one record needs more. A new segment is written completely,
/// which delays one round by some milliseconds. Then the sync of a record writes only the record.
const SEGMENT_BYTES: usize = 1 << 20;

/// The data that one Raft round makes durable.
#[derive(Debug, Clone, Copy)]
pub struct Round<'a> {
    /// A snapshot received from the leader. It replaces snapshot and log.
    pub installed: Option<&'a Snapshot>,
    /// Entries to append. They replace all entries from the index of the first one on.
    pub entries: &'a [Entry],
    /// Written together with the entries.
    pub hard_state: &'a HardState,
}

/// A replica's durable state.
///
/// Writes return when the data is on disk. One process may have it open. After an error it writes
/// nothing more until it is opened again.
#[derive(Debug)]
pub struct Storage {
    path: PathBuf,
    files: Arc<dyn Files>,
    segment_bytes: usize,
    /// The first record of the next segment.
    head: SegmentHeader,
    /// The segments that are still needed, oldest first.
    segments: Vec<Segment>,
    /// The newest segment. `None` after an error.
    newest: Option<ActiveSegment>,
    /// The length of the last record that was passed to a write. A new segment has room for a
    /// record of this length, even if it is created without one.
    record_bytes: usize,
    sync_times: Arc<SyncTimes>,
}

/// The segment to which records are appended.
#[derive(Debug)]
struct ActiveSegment {
    file: Box<dyn WriteAt>,
    number: u64,
    /// The offset of the next record.
    end: usize,
}

impl Storage {
    /// Opens the data directory, or creates it. An existing one keeps its identity. Only the
    /// replica id must match `identity`.
    pub fn open(directory: &Path, identity: Identity) -> Result<Self, StorageError> {
        let files = DataDir::create(directory).map_err(StorageError::io("open", directory))?;
        Self::open_on(directory, Arc::new(files), SEGMENT_BYTES, identity)
    }

    /// As [`Storage::open`], with other files and another segment length. `path` is used in
    /// messages only.
    pub fn open_on(
        path: &Path,
        files: Arc<dyn Files>,
        segment_bytes: usize,
        identity: Identity,
    ) -> Result<Self, StorageError> {
        let mut storage = Self::unopened(path, files, segment_bytes, identity);
        let opening = || StorageError::io("open", path);
        storage.files.lock().map_err(opening())?;

        match Log::read(path, storage.files.as_ref())? {
            Some(log) if log.head.identity.replica() != identity.replica() => {
                return Err(StorageError::OtherReplica {
                    path: path.to_owned(),
                    found: log.head.identity,
                    expected: identity.replica(),
                });
            }
            Some(log) => storage.resume(log)?,
            None => {
                check_unused(path, storage.files.as_ref())?;
                storage.start_segment(None)?;
            }
        }

        storage.remove_temp_files().map_err(opening())?;
        Ok(storage)
    }

    fn unopened(
        path: &Path,
        files: Arc<dyn Files>,
        segment_bytes: usize,
        identity: Identity,
    ) -> Self {
        Self {
            path: path.to_owned(),
            files,
            segment_bytes,
            head: SegmentHeader::new(identity),
            segments: Vec::new(),
            newest: None,
            record_bytes: 0,
            sync_times: Arc::new(SyncTimes::new()),
        }
    }

    /// Creates the data directory of a replica that starts with `snapshot`. No replica starts there
    /// before all of it is on disk. `settle` is the delay of the first start: see
    /// [`Storage::settle_time`].
    pub fn create(
        directory: &Path,
        identity: Identity,
        snapshot: &Snapshot,
        hard_state: &HardState,
        settle: Duration,
    ) -> Result<(), StorageError> {
        let files = DataDir::create(directory).map_err(StorageError::io("open", directory))?;
        files.lock().map_err(StorageError::io("open", directory))?;
        let mut storage = Self::unopened(directory, Arc::new(files), SEGMENT_BYTES, identity);
        storage.head.settle_ms = u64::try_from(settle.as_millis()).unwrap_or(u64::MAX);

        // The state is loaded to check that the disk returns what was written.
        let result = storage
            .bootstrap(identity.cluster_id, snapshot, hard_state)
            .and_then(|()| storage.load());
        if result.is_err() {
            let names = storage.files.list().unwrap_or_default();
            for name in names.iter().filter(|name| is_segment_or_snapshot(name)) {
                // A failed removal is ignored, so that the caller gets the original error.
                let _ = storage.files.remove(name);
            }
        }
        result.map(|_| ())
    }

    pub fn identity(&self) -> Identity {
        self.head.identity
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// How long the replica must wait before it serves its registry. Set for the first start after
    /// [`Storage::create`], as long as the log is empty.
    pub fn settle_time(&self) -> Option<Duration> {
        let is_new = self.head.settle_ms > 0 && self.head.log_end == self.head.base;
        is_new.then(|| Duration::from_millis(self.head.settle_ms))
    }

    /// Reads and checks everything on disk. `None` if the replica has no cluster yet.
    ///
    /// # Errors
    ///
    /// When anything cannot be read, is damaged or inconsistent. Nothing is skipped.
    pub fn load(&self) -> Result<Option<PersistedState>, StorageError> {
        let found = recovery::load(&self.path, &self.files)?;
        Ok(found.and_then(|(_, saved)| saved))
    }

    /// The time to write and sync each record of the log.
    pub(crate) fn sync_times(&self) -> Arc<SyncTimes> {
        Arc::clone(&self.sync_times)
    }

    /// Opens the directory again after its disk has failed. Data that was not synced is read from
    /// the disk, and written and synced again. There must be room for a new segment.
    ///
    /// # Errors
    ///
    /// As [`Storage::open`], and when the directory has another identity than before. The caller
    /// may try again.
    pub fn reopen(&mut self) -> Result<(), StorageError> {
        self.newest = None;

        let opening = || StorageError::io("open", &self.path);
        let read = self
            .files
            .lock()
            .map_err(opening())
            .and_then(|()| Log::read(&self.path, self.files.as_ref()));
        let Ok(Some(log)) = read else {
            // If the files are missing, that is reported instead of the error of the read. The disk
            // may not be mounted yet, so the caller should try again.
            self.check_files()?;
            read?;
            return Err(opening()(io::Error::other("there is no log")));
        };

        if log.head.identity != self.head.identity {
            return Err(StorageError::Replaced {
                path: self.path.clone(),
                found: log.head.identity,
                expected: self.head.identity,
            });
        }

        self.check_files()?;
        self.resume(log)?;
        // A new segment proves that the disk has room. A full disk may still take records in the
        // old segment, and the replica would fail again as soon as it needs the next file.
        self.start_segment(None)
    }

    /// Checks that the files needed for a restart still have their names. Writes to a deleted file
    /// return no error.
    ///
    /// # Errors
    /// [`StorageError::Deleted`] when one is missing.
    pub fn check_files(&self) -> Result<(), StorageError> {
        let names = match self.files.list() {
            Ok(names) => names,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            // Another error does not show that a file is missing: the process may just have too
            // many files open. So the check is skipped.
            Err(_) => return Ok(()),
        };

        let segments = self
            .segments
            .iter()
            .map(|segment| segment_name(segment.number));
        let snapshot = self.head.snapshot.iter();
        let mut needed = segments.chain(snapshot.map(|snapshot| snapshot_name(snapshot.index())));
        match needed.find(|name| !names.contains(name)) {
            None => Ok(()),
            Some(name) => Err(StorageError::Deleted {
                path: self.path.clone(),
                name,
            }),
        }
    }

    /// Continues at the end of a log that was read.
    fn resume(&mut self, log: Log) -> Result<(), StorageError> {
        let number = log.segments.last().map_or(0, |segment| segment.number);
        let name = segment_name(number);

        // The last record may be only in the system's cache, so it is written and synced again
        // before the replica relies on it. Parts of a torn record may follow it. They are
        // overwritten with the marker, because behind a later record they would look like damage.
        let start = log.tail.last_record;
        let end = log.tail.end;
        let mut rest = log.tail.segment[start..].to_vec();
        rest[end - start..].fill(UNUSED);

        let open = || -> io::Result<_> {
            let mut file = self.files.open(&name)?;
            file.write_at(start, &rest)?;
            file.sync()?;
            self.files.sync()?;
            Ok(file)
        };
        let file = open().map_err(StorageError::io("write", &self.path.join(&name)))?;

        self.head = log.head;
        self.segments = log.segments;
        self.newest = Some(ActiveSegment { file, number, end });
        Ok(())
    }

    /// Adds the replica to a cluster, with its first snapshot and hard state.
    ///
    /// # Errors
    ///
    /// When a write fails. Then nothing is changed.
    pub fn bootstrap(
        &mut self,
        cluster_id: u64,
        snapshot: &Snapshot,
        hard_state: &HardState,
    ) -> Result<(), StorageError> {
        self.head.identity.cluster_id = cluster_id;
        self.save(Round {
            installed: Some(snapshot),
            entries: &[],
            hard_state,
        })
    }

    /// Makes one round durable.
    ///
    /// # Errors
    ///
    /// When a write or a sync fails, or the entries leave a gap. Then all, some or none of it may
    /// be on disk.
    pub fn save(&mut self, round: Round<'_>) -> Result<(), StorageError> {
        let installed = round
            .installed
            .and_then(|snapshot| snapshot.metadata.as_ref());
        let log_end = installed.map_or(self.head.log_end.index, |metadata| metadata.index);
        if let Some(Entry { index: first, .. }) = round.entries.first()
            && *first > log_end.saturating_add(1)
        {
            return Err(StorageError::Inconsistent {
                path: self.path.clone(),
                reason: format!("the log ends at {log_end}, the entries begin at {first}"),
            });
        }

        let record = Batch::record(round.hard_state, round.entries);
        self.record_bytes = record.len();
        if let Some(snapshot) = round.installed {
            let file = self.snapshot_files().write(snapshot)?;
            let at = LogPosition {
                index: file.metadata.index,
                term: file.metadata.term,
            };
            self.head.snapshot = Some(file);
            self.head.base = at;
            self.head.log_end = at;
        }

        // Only the head of a segment can name a snapshot, so an installed snapshot always begins a
        // new segment. Snapshot and record then become valid together.
        if round.installed.is_none() && self.has_room() {
            self.append(record)?
        } else {
            self.start_segment(Some(record))?
        }

        self.head.hard_state = *round.hard_state;
        if let Some(last) = round.entries.last() {
            self.head.log_end = LogPosition {
                index: last.index,
                term: last.term,
            };
        }
        Ok(())
    }

    /// Whether the newest segment has room for the last record, and for the record that ends the
    /// segment.
    fn has_room(&self) -> bool {
        let end = self.newest.as_ref().map_or(0, |newest| newest.end);
        let needed = self.record_bytes.next_multiple_of(SECTOR_BYTES) + SECTOR_BYTES;
        (end + needed) as u64 <= self.head.segment_bytes
    }

    fn append(&mut self, record: Vec<u8>) -> Result<(), StorageError> {
        // The segment is taken out and put back only after the sync. So an error leaves `None`, and
        // nothing more is written through this file handle.
        let mut newest = self.newest.take().ok_or_else(|| self.poisoned_error())?;
        let record = framing::seal(newest.number, newest.end, record);

        let started = Instant::now();
        let written = newest
            .file
            .write_at(newest.end, &record)
            .and_then(|()| newest.file.sync());
        self.sync_times.record(Instant::now(), started.elapsed());
        let path = || self.path.join(segment_name(newest.number));
        written.map_err(|error| StorageError::io("write", &path())(error))?;

        newest.end += record.len();
        self.newest = Some(newest);
        Ok(())
    }

    fn poisoned_error(&self) -> StorageError {
        let reason = io::Error::other("an earlier write failed");
        StorageError::io("write", &self.path)(reason)
    }

    /// Access to the snapshot files for other threads.
    pub fn snapshot_files(&self) -> SnapshotFiles {
        SnapshotFiles {
            path: self.path.clone(),
            files: Arc::clone(&self.files),
        }
    }

    pub fn latest_snapshot(&self) -> Option<&SnapshotFile> {
        self.head.snapshot.as_ref()
    }

    /// Replaces the snapshot with a newer one that was written, and cuts the log up to `base`.
    ///
    /// # Errors
    ///
    /// When a write or a sync fails. Then nothing is replaced.
    pub fn compact(
        &mut self,
        snapshot: SnapshotFile,
        base: LogPosition,
        hard_state: &HardState,
    ) -> Result<(), StorageError> {
        self.head.snapshot = Some(snapshot);
        self.head.base = base;
        self.head.hard_state = *hard_state;
        self.start_segment(None)
    }

    /// Creates a segment with the current head, and with the record `round`, if there is one. Both
    /// count as soon as the file has its final name.
    fn start_segment(&mut self, round: Option<Vec<u8>>) -> Result<(), StorageError> {
        if self.newest.is_none() && !self.segments.is_empty() {
            return Err(self.poisoned_error());
        }
        // A missing file is reported first. Otherwise the log would continue in a directory from
        // which the replica cannot start again.
        self.check_files()?;

        let number = self.segments.last().map_or(1, |newest| newest.number + 1);
        self.try_start_segment(number, round)
            .map_err(StorageError::io(
                "write",
                &self.path.join(segment_name(number)),
            ))
    }

    fn try_start_segment(&mut self, number: u64, round: Option<Vec<u8>>) -> io::Result<()> {
        // As in `append`, an error below leaves `None`, so that nothing more is written.
        let previous = self.newest.take();

        // The segment must hold three records: the head, the round, and the record that ends it.
        // Each may end in an almost empty sector, so some sectors are added.
        let needed = self.head.encoded_len() + self.record_bytes + 4 * SECTOR_BYTES;
        let length = needed
            .next_multiple_of(SECTOR_BYTES)
            .max(self.segment_bytes);
        self.head.segment_bytes = length as u64;

        let mut content = Vec::with_capacity(length);
        content.extend(framing::seal(number, 0, self.head.to_record()));
        if let Some(round) = round {
            content.extend(framing::seal(number, content.len(), round));
        }
        let end = content.len();
        content.resize(length, UNUSED);

        // The file gets its name only after its content is durable. So after a crash the new
        // segment exists completely or not at all.
        let name = segment_name(number);
        let new = temp_name(&name);
        let mut file = self.files.create(&new)?;
        file.write_at(0, &content)?;
        file.sync()?;
        self.files.rename(&new, &name)?;
        self.files.sync()?;

        if let Some(mut previous) = previous {
            // The end record shows that a copy of the directory lacks the newest segment. A restart
            // finds that segment by its name, so the record needs no sync.
            let record = framing::seal(previous.number, previous.end, Batch::end_record());
            previous.file.write_at(previous.end, &record)?;
        }

        self.segments.push(Segment {
            number,
            log_end: self.head.log_end.index,
        });
        // The delay after a restore belongs only in the head of the first segment.
        self.head.settle_ms = 0;
        self.remove_old()?;
        self.newest = Some(ActiveSegment { file, number, end });
        Ok(())
    }

    /// Removes segments without an entry after the log's base, and snapshots before the latest.
    fn remove_old(&mut self) -> io::Result<()> {
        let base = self.head.base.index;
        // `log_end` is the last entry before a segment. So the newest segment that begins at or
        // before the base has, with the later ones, all entries after the base.
        let first_needed = self
            .segments
            .iter()
            .rposition(|segment| segment.log_end <= base);
        self.segments.drain(..first_needed.unwrap_or_default());

        let first_number = self.segments.first().map_or(0, |first| first.number);
        let latest = self.head.snapshot.as_ref().map_or(0, SnapshotFile::index);
        for name in self.files.list()? {
            let is_old = segment_number(&name).is_some_and(|number| number < first_number)
                || snapshot_index(&name).is_some_and(|index| index < latest);
            if is_old {
                self.files.remove(&name)?;
            }
        }
        Ok(())
    }

    fn remove_temp_files(&self) -> io::Result<()> {
        for name in self.files.list()? {
            if is_temp_file(&name) && is_segment_or_snapshot(&name) {
                self.files.remove(&name)?;
            }
        }
        Ok(())
    }
}
