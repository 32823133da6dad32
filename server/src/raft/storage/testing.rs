//! A disk in memory that loses unsynced data, tears writes, fills up and fails. The simulation uses
//! this file, too.

#![allow(dead_code, reason = "unit tests and the simulation each use a part")]

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use trimtab_server::raft::storage::files::{Files, WriteAt};

/// Size of a sector. A sector is written completely or not at all.
const SECTOR_BYTES: usize = 512;

/// One machine's disk, with one data directory. It outlives the processes that use it. Clones are
/// the same disk.
#[derive(Debug, Clone, Default)]
pub(crate) struct Disk(Arc<Mutex<Image>>);

#[derive(Debug, Default)]
struct Image {
    contents: BTreeMap<u64, Content>,
    last_id: u64,
    /// Names of contents, as a reader sees them.
    names: BTreeMap<String, u64>,
    /// The names after a power loss, except for some of the later `changes`.
    synced_names: BTreeMap<String, u64>,
    changes: Vec<NameChange>,
    /// The process that may use the disk.
    process: u64,
    /// Number of writes and syncs until the disk fails.
    fails_after: Option<u64>,
    is_failing: bool,
    /// Whether a failure of the disk stands for a killed process.
    is_losing_power: bool,
    bytes_max: Option<usize>,
    syncs: u64,
}

#[derive(Debug, Default)]
struct Content {
    cached: Vec<u8>,
    synced: Vec<u8>,
    unsynced: Vec<(usize, Vec<u8>)>,
}

#[derive(Debug)]
struct NameChange {
    removed: Option<String>,
    added: Option<(String, u64)>,
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        if let Some(name) = &self.removed {
            names.remove(name);
        }
        if let Some((name, id)) = &self.added {
            names.insert(name.clone(), *id);
        }
    }
}

impl Disk {
    /// Opens the disk for a new process. A crash, or another process, ends its access.
    pub(crate) fn attach(&self) -> Arc<dyn Files> {
        let mut image = self.image();
        image.process += 1;
        Arc::new(MountedDisk {
            disk: self.clone(),
            process: image.process,
        })
    }

    /// Simulates a power loss. For each sector and each name that was not synced, `is_kept` decides
    /// whether the disk keeps it.
    pub(crate) fn crash(&self, mut is_kept: impl FnMut() -> bool) {
        let image = &mut *self.image();
        image.process += 1;
        image.fails_after = None;
        for change in std::mem::take(&mut image.changes) {
            if is_kept() {
                change.apply(&mut image.synced_names);
            }
        }
        for content in image.contents.values_mut() {
            for (offset, data) in std::mem::take(&mut content.unsynced) {
                for (number, sector) in data.chunks(SECTOR_BYTES).enumerate() {
                    if is_kept() {
                        put(&mut content.synced, offset + number * SECTOR_BYTES, sector);
                    }
                }
            }
            content.cached = content.synced.clone();
        }
        image.names = image.synced_names.clone();
        image.drop_unlinked();
    }

    /// Makes the disk fail after this number of operations, until it is repaired.
    pub(crate) fn fail_after(&self, operations: u64) {
        self.image().fails_after = Some(operations);
    }

    /// Kills the process after this number of disk operations.
    pub(crate) fn lose_power_after(&self, operations: u64) {
        let mut image = self.image();
        image.fails_after = Some(operations);
        image.is_losing_power = true;
    }

    /// Whether a failure means that the process was killed.
    pub(crate) fn is_losing_power(&self) -> bool {
        self.image().is_losing_power
    }

    /// Limits the free space to this number of bytes.
    pub(crate) fn set_free_space(&self, bytes: usize) {
        let mut image = self.image();
        image.bytes_max = Some(image.used_bytes() + bytes);
    }

    /// Ends all failures, and the limit of the free space.
    pub(crate) fn heal(&self) {
        let mut image = self.image();
        image.fails_after = None;
        image.is_failing = false;
        image.is_losing_power = false;
        image.bytes_max = None;
    }

    /// Number of syncs so far.
    pub(crate) fn syncs(&self) -> u64 {
        self.image().syncs
    }

    /// All files as a reader sees them.
    pub(crate) fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let image = self.image();
        let file = |(name, id): (&String, &u64)| (name.clone(), image.contents[id].cached.clone());
        image.names.iter().map(file).collect()
    }

    /// Replaces all files. The new files are synced.
    pub(crate) fn replace(&self, files: BTreeMap<String, Vec<u8>>) {
        let image = &mut *self.image();
        image.changes.clear();
        image.contents.clear();
        image.names.clear();
        for (name, bytes) in files {
            image.last_id += 1;
            let content = Content {
                synced: bytes.clone(),
                cached: bytes,
                unsynced: Vec::new(),
            };
            image.contents.insert(image.last_id, content);
            image.names.insert(name, image.last_id);
        }
        image.synced_names = image.names.clone();
    }

    fn image(&self) -> MutexGuard<'_, Image> {
        self.0.lock()
    }
}

impl Image {
    fn used_bytes(&self) -> usize {
        let contents = self.names.values().map(|id| &self.contents[id]);
        contents.map(|content| content.cached.len()).sum()
    }

    fn change(&mut self, removed: Option<&str>, added: Option<(&str, u64)>) {
        let change = NameChange {
            removed: removed.map(str::to_owned),
            added: added.map(|(name, id)| (name.to_owned(), id)),
        };
        change.apply(&mut self.names);
        self.changes.push(change);
    }

    fn drop_unlinked(&mut self) {
        let (names, synced) = (&self.names, &self.synced_names);
        let mut named = names.values().chain(synced.values());
        let named: std::collections::BTreeSet<u64> = named.by_ref().copied().collect();
        self.contents.retain(|id, _| named.contains(id));
    }
}

#[derive(Debug)]
struct MountedDisk {
    disk: Disk,
    process: u64,
}

impl MountedDisk {
    fn image(&self) -> io::Result<MutexGuard<'_, Image>> {
        let image = self.disk.image();
        if image.process != self.process {
            return Err(io::Error::other("the process is dead"));
        }
        Ok(image)
    }

    /// The disk, for an operation that may fail.
    fn writable(&self) -> io::Result<MutexGuard<'_, Image>> {
        let mut image = self.image()?;
        match image.fails_after {
            Some(0) => image.is_failing = true,
            Some(left) => image.fails_after = Some(left - 1),
            None => {}
        }
        if image.is_failing {
            Err(io::Error::other("input/output error"))
        } else {
            Ok(image)
        }
    }

    fn file(&self, id: u64) -> Box<dyn WriteAt> {
        let attached = Self {
            disk: self.disk.clone(),
            process: self.process,
        };
        Box::new(OpenFile { attached, id })
    }
}

impl Files for MountedDisk {
    fn lock(&self) -> io::Result<()> {
        self.image().map(|_| ())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.image()?.names.keys().cloned().collect())
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let image = self.image()?;
        let id = image.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(image.contents[id].cached.clone())
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn WriteAt>> {
        let mut image = self.writable()?;
        image.last_id += 1;
        let id = image.last_id;
        image.contents.insert(id, Content::default());
        image.change(None, Some((name, id)));
        Ok(self.file(id))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn WriteAt>> {
        let image = self.image()?;
        let id = image.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(self.file(*id))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut image = self.writable()?;
        let id = *image.names.get(from).ok_or(io::ErrorKind::NotFound)?;
        image.change(Some(from), Some((to, id)));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut image = self.writable()?;
        image.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        image.change(Some(name), None);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let image = &mut *self.writable()?;
        for change in std::mem::take(&mut image.changes) {
            change.apply(&mut image.synced_names);
        }
        image.drop_unlinked();
        Ok(())
    }
}

#[derive(Debug)]
struct OpenFile {
    attached: MountedDisk,
    id: u64,
}

impl WriteAt for OpenFile {
    fn write_at(&mut self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        let image = &mut *self.attached.writable()?;
        let used = image.used_bytes();
        let Some(content) = image.contents.get_mut(&self.id) else {
            return Ok(());
        };
        let grows_by = (offset + bytes.len()).saturating_sub(content.cached.len());
        if grows_by > 0 && image.bytes_max.is_some_and(|max| used + grows_by > max) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        put(&mut content.cached, offset, bytes);
        content.unsynced.push((offset, bytes.to_vec()));
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let id = self.id;
        let mut image = match self.attached.writable() {
            Ok(image) => image,
            Err(error) => {
                // As on Linux: the data of a failed sync stays in the system's cache and looks
                // written, but no later sync writes it.
                if let Ok(mut image) = self.attached.image()
                    && !image.is_losing_power
                    && let Some(content) = image.contents.get_mut(&id)
                {
                    content.unsynced.clear();
                }
                return Err(error);
            }
        };
        image.syncs += 1;
        if let Some(content) = image.contents.get_mut(&id) {
            for (offset, data) in std::mem::take(&mut content.unsynced) {
                put(&mut content.synced, offset, &data);
            }
        }
        Ok(())
    }
}

fn put(bytes: &mut Vec<u8>, offset: usize, data: &[u8]) {
    let end = offset + data.len();
    if bytes.len() < end {
        bytes.resize(end, 0);
    }
    bytes[offset..end].copy_from_slice(data);
}
