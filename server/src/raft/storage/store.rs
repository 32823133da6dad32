//! The write path for a replica's log and snapshots.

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
use super::recovery::{self, Log, PersistedState, Segment, check_no_snapshots};
use super::snapshot_files::SnapshotFiles;
use super::sync_times::SyncTimes;
use crate::raft::storage::records::{Batch, Identity, LogPosition, SegmentHeader, SnapshotFile};

/// Segment size, unless a single record needs more.
///
/// A new segment is prefilled to its full size, which delays one round by a few milliseconds. In
/// return, later syncs only have to write the record and no file system metadata.
const SEGMENT_BYTES: usize = 1 << 20;

/// The state to persist for one Raft round.
#[derive(Debug, Clone, Copy)]
pub struct Round<'a> {
    /// A snapshot from the leader, which replaces the current snapshot and log.
    pub installed: Option<&'a Snapshot>,
    /// Entries to append. Existing entries at or after the first new entry's index are discarded.
    pub entries: &'a [Entry],
    /// The hard state, persisted atomically with the entries.
    pub hard_state: &'a HardState,
}

/// A replica's durable state.
///
/// Only one process can have the directory open, and writes block until the data is on disk. After
/// a log write fails, further writes are rejected until [`Storage::reopen`] succeeds.
#[derive(Debug)]
pub struct Storage {
    path: PathBuf,
    files: Arc<dyn Files>,
    segment_bytes: usize,
    /// The header to write at the start of the next segment.
    header: SegmentHeader,
    /// The segments that are still needed, oldest first.
    segments: Vec<Segment>,
    /// The active segment, or `None` after a write error.
    active: Option<ActiveSegment>,
    /// Size of the last record that `save` tried to write. Every new segment has room for a record
    /// of this size, even a segment that starts out empty.
    record_bytes: usize,
    sync_times: Arc<SyncTimes>,
}

/// The segment currently being appended to.
#[derive(Debug)]
struct ActiveSegment {
    file: Box<dyn WriteAt>,
    number: u64,
    /// The offset at which to write the next record.
    end: usize,
}

impl Storage {
    /// Opens or creates the data directory. An existing directory keeps its stored identity, and
    /// only its replica ID has to match `identity`.
    pub fn open(directory: &Path, identity: Identity) -> Result<Self, StorageError> {
        let files = DataDir::create(directory).map_err(StorageError::io("open", directory))?;
        Self::open_on(directory, Arc::new(files), SEGMENT_BYTES, identity)
    }

    /// Like [`Storage::open`], but with a custom file system and segment size. `path` is only used
    /// in error messages.
    pub fn open_on(
        path: &Path,
        files: Arc<dyn Files>,
        segment_bytes: usize,
        identity: Identity,
    ) -> Result<Self, StorageError> {
        let mut storage = Self::unopened(path, files, segment_bytes, identity);
        let open_error = || StorageError::io("open", path);
        storage.files.lock().map_err(open_error())?;

        match Log::read(path, storage.files.as_ref())? {
            Some(log) if log.header.identity.replica() != identity.replica() => {
                return Err(StorageError::OtherReplica {
                    path: path.to_owned(),
                    found: log.header.identity,
                    expected: identity.replica(),
                });
            }
            Some(log) => storage.resume(log)?,
            None => {
                check_no_snapshots(path, storage.files.as_ref())?;
                storage.start_segment(None)?;
            }
        }

        storage.remove_temp_files().map_err(open_error())?;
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
            header: SegmentHeader::new(identity),
            segments: Vec::new(),
            active: None,
            record_bytes: 0,
            sync_times: Arc::new(SyncTimes::new()),
        }
    }

    /// Creates a data directory from `snapshot`.
    ///
    /// A replica can't start from the directory until it's fully written. See
    /// [`Storage::settle_time`] for the meaning of `settle`.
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
        storage.header.settle_ms = u64::try_from(settle.as_millis()).unwrap_or(u64::MAX);

        // Read the state back to verify the write.
        let result = storage
            .bootstrap(identity.cluster_id, snapshot, hard_state)
            .and_then(|()| storage.load());
        if result.is_err() {
            let names = storage.files.list().unwrap_or_default();
            for name in names.iter().filter(|name| is_segment_or_snapshot(name)) {
                // Ignore cleanup failures so that the original error is returned.
                let _ = storage.files.remove(name);
            }
        }
        result.map(|_| ())
    }

    pub fn identity(&self) -> Identity {
        self.header.identity
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns how long to wait before serving the registry. Only set on the first startup after
    /// [`Storage::create`], while the log is still empty.
    pub fn settle_time(&self) -> Option<Duration> {
        let is_new = self.header.settle_ms > 0 && self.header.log_end == self.header.base;
        is_new.then(|| Duration::from_millis(self.header.settle_ms))
    }

    /// Loads and validates the persisted state, returning `None` before bootstrapping.
    ///
    /// # Errors
    ///
    /// Returns an error if any data is unreadable, damaged or inconsistent.
    pub fn load(&self) -> Result<Option<PersistedState>, StorageError> {
        let stored = recovery::load(&self.path, &self.files)?;
        Ok(stored.and_then(|stored| stored.state))
    }

    /// Returns write and sync latencies for the write-ahead log.
    pub(crate) fn sync_times(&self) -> Arc<SyncTimes> {
        Arc::clone(&self.sync_times)
    }

    /// Reopens the directory after a disk failure.
    ///
    /// Data that may not have been synced is reread, rewritten and synced again. The disk must have
    /// room for a new segment.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`Storage::open`], or if the directory's identity has changed.
    /// It's safe to retry after an error.
    pub fn reopen(&mut self) -> Result<(), StorageError> {
        self.active = None;

        let open_error = || StorageError::io("open", &self.path);
        let log_result = self
            .files
            .lock()
            .map_err(open_error())
            .and_then(|()| Log::read(&self.path, self.files.as_ref()));
        let Ok(Some(log)) = log_result else {
            // A missing file may just mean that the disk isn't mounted yet. Call `check_files`
            // first, because it reports missing files with a retryable error.
            self.check_files()?;
            log_result?;
            return Err(open_error()(io::Error::other("no log found")));
        };

        if log.header.identity != self.header.identity {
            return Err(StorageError::Replaced {
                path: self.path.clone(),
                found: log.header.identity,
                expected: self.header.identity,
            });
        }

        self.check_files()?;
        self.resume(log)?;
        // Verify that the disk has free space by creating a new segment. Writing to the current
        // segment wouldn't prove that, because its space is preallocated. Without this check, the
        // replica could resume on a full disk and then fail again.
        self.start_segment(None)
    }

    /// Checks that the files needed for a restart still exist, since writes to a deleted file
    /// succeed silently.
    ///
    /// # Errors
    ///
    /// Returns [`StorageError::Deleted`] if a file is missing.
    pub fn check_files(&self) -> Result<(), StorageError> {
        let names = match self.files.list() {
            Ok(names) => names,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            // Other errors, such as running out of file descriptors, don't imply a missing file, so
            // skip the check.
            Err(_) => return Ok(()),
        };

        let segments = self
            .segments
            .iter()
            .map(|segment| segment_name(segment.number));
        let snapshot = self.header.snapshot.iter();
        let mut needed = segments.chain(snapshot.map(|snapshot| snapshot_name(snapshot.index())));
        match needed.find(|name| !names.contains(name)) {
            None => Ok(()),
            Some(name) => Err(StorageError::Deleted {
                path: self.path.clone(),
                name,
            }),
        }
    }

    /// Prepares to append to a log loaded from disk.
    fn resume(&mut self, log: Log) -> Result<(), StorageError> {
        let number = log.segments.last().map_or(0, |segment| segment.number);
        let name = segment_name(number);

        // The last record may only exist in the page cache, so rewrite and sync it before relying
        // on it. Also erase any remnants of a torn record, which would look like damage after later
        // appends.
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

        self.header = log.header;
        self.segments = log.segments;
        self.active = Some(ActiveSegment { file, number, end });
        Ok(())
    }

    /// Assigns the directory to a cluster and writes its initial snapshot and hard state.
    ///
    /// # Errors
    ///
    /// Returns an error if a write fails. The change is atomic, so it's never partially applied.
    pub fn bootstrap(
        &mut self,
        cluster_id: u64,
        snapshot: &Snapshot,
        hard_state: &HardState,
    ) -> Result<(), StorageError> {
        self.header.identity.cluster_id = cluster_id;
        self.save(Round {
            installed: Some(snapshot),
            entries: &[],
            hard_state,
        })
    }

    /// Persists one round.
    ///
    /// # Errors
    ///
    /// Returns an error if a write or sync fails, or if the entries would leave a gap in the log.
    /// After an I/O error, any amount of the data may have reached the disk.
    pub fn save(&mut self, round: Round<'_>) -> Result<(), StorageError> {
        let installed = round
            .installed
            .and_then(|snapshot| snapshot.metadata.as_ref());
        let log_end = installed.map_or(self.header.log_end.index, |metadata| metadata.index);
        if let Some(Entry { index: first, .. }) = round.entries.first()
            && *first > log_end.saturating_add(1)
        {
            return Err(StorageError::Inconsistent {
                path: self.path.clone(),
                reason: format!("the log ends at {log_end}, but the new entries start at {first}"),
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
            self.header.snapshot = Some(file);
            self.header.base = at;
            self.header.log_end = at;
        }

        // Only a segment header can reference a snapshot, so installing one always starts a new
        // segment. The snapshot and the record then take effect atomically.
        if round.installed.is_none() && self.has_room() {
            self.append(record)?
        } else {
            self.start_segment(Some(record))?
        }

        self.header.hard_state = *round.hard_state;
        if let Some(last) = round.entries.last() {
            self.header.log_end = LogPosition {
                index: last.index,
                term: last.term,
            };
        }
        Ok(())
    }

    /// Returns whether the active segment can fit the pending record plus an end-of-segment record.
    fn has_room(&self) -> bool {
        let end = self.active.as_ref().map_or(0, |active| active.end);
        let needed = self.record_bytes.next_multiple_of(SECTOR_BYTES) + SECTOR_BYTES;
        (end + needed) as u64 <= self.header.segment_bytes
    }

    fn append(&mut self, record: Vec<u8>) -> Result<(), StorageError> {
        // Take the segment and only put it back after a successful sync, so that its file handle is
        // never reused after an error.
        let mut active = self.active.take().ok_or_else(|| self.poisoned_error())?;
        let record = framing::seal(active.number, active.end, record);

        let started = Instant::now();
        let written = active
            .file
            .write_at(active.end, &record)
            .and_then(|()| active.file.sync());
        self.sync_times.record(Instant::now(), started.elapsed());
        let path = || self.path.join(segment_name(active.number));
        written.map_err(|error| StorageError::io("write", &path())(error))?;

        active.end += record.len();
        self.active = Some(active);
        Ok(())
    }

    fn poisoned_error(&self) -> StorageError {
        let reason = io::Error::other("an earlier write failed");
        StorageError::io("write", &self.path)(reason)
    }

    /// Returns a handle for accessing snapshot files from other threads.
    pub fn snapshot_files(&self) -> SnapshotFiles {
        SnapshotFiles {
            path: self.path.clone(),
            files: Arc::clone(&self.files),
        }
    }

    pub fn latest_snapshot(&self) -> Option<&SnapshotFile> {
        self.header.snapshot.as_ref()
    }

    /// Switches to a newly written snapshot and discards log entries up to `base`.
    ///
    /// # Errors
    ///
    /// Returns an error if a write or sync fails. The switch is atomic, so it's never partially
    /// applied.
    pub fn compact(
        &mut self,
        snapshot: SnapshotFile,
        base: LogPosition,
        hard_state: &HardState,
    ) -> Result<(), StorageError> {
        self.header.snapshot = Some(snapshot);
        self.header.base = base;
        self.header.hard_state = *hard_state;
        self.start_segment(None)
    }

    /// Creates a segment containing the current header and, optionally, a round's record. Both take
    /// effect when the file is renamed into place.
    fn start_segment(&mut self, round: Option<Vec<u8>>) -> Result<(), StorageError> {
        if self.active.is_none() && !self.segments.is_empty() {
            return Err(self.poisoned_error());
        }
        // Check for missing files first, to avoid extending a log that the replica couldn't restart
        // from.
        self.check_files()?;

        let number = self.segments.last().map_or(1, |newest| newest.number + 1);
        self.try_start_segment(number, round)
            .map_err(StorageError::io(
                "write",
                &self.path.join(segment_name(number)),
            ))
    }

    fn try_start_segment(&mut self, number: u64, round: Option<Vec<u8>>) -> io::Result<()> {
        // As in `append`, an error leaves `active` unset to block further writes.
        let previous = self.active.take();

        // Leave room for the header, the round and the end-of-segment record, each of which is
        // padded to a sector boundary.
        let needed = self.header.encoded_len() + self.record_bytes + 4 * SECTOR_BYTES;
        let length = needed
            .next_multiple_of(SECTOR_BYTES)
            .max(self.segment_bytes);
        self.header.segment_bytes = length as u64;

        let mut content = Vec::with_capacity(length);
        content.extend(framing::seal(number, 0, self.header.to_record()));
        if let Some(round) = round {
            content.extend(framing::seal(number, content.len(), round));
        }
        let end = content.len();
        content.resize(length, UNUSED);

        // Sync before renaming, so that a crash never leaves a partial segment.
        let name = segment_name(number);
        let temporary = temp_name(&name);
        let mut file = self.files.create(&temporary)?;
        file.write_at(0, &content)?;
        file.sync()?;
        self.files.rename(&temporary, &name)?;
        self.files.sync()?;

        if let Some(mut previous) = previous {
            // The end record doesn't need a sync, because recovery finds segments by name. The
            // record only serves to detect a copied directory that's missing its newest segment.
            let record = framing::seal(previous.number, previous.end, Batch::end_record());
            previous.file.write_at(previous.end, &record)?;
        }

        self.segments.push(Segment {
            number,
            log_end: self.header.log_end.index,
        });
        // The post-restore settle time only applies to the first segment.
        self.header.settle_ms = 0;
        self.remove_obsolete_files()?;
        self.active = Some(ActiveSegment { file, number, end });
        Ok(())
    }

    /// Deletes old snapshots, and deletes any segment whose entries have all been compacted.
    fn remove_obsolete_files(&mut self) -> io::Result<()> {
        let base = self.header.base.index;
        // Entries after `base` are still needed. Find the newest segment that starts at or before
        // `base`, and keep it and all later segments. A segment's `log_end` is the index of the
        // last entry before it.
        let first_needed = self
            .segments
            .iter()
            .rposition(|segment| segment.log_end <= base);
        self.segments.drain(..first_needed.unwrap_or_default());

        let first_number = self.segments.first().map_or(0, |first| first.number);
        let latest = self.header.snapshot.as_ref().map_or(0, SnapshotFile::index);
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
