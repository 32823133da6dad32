//! An in-memory disk that can lose unsynced data, tear writes, fill up and fail. Shared with the
//! simulation.

#![allow(dead_code, reason = "unit tests and the simulation each use a subset")]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use trimtab_server::raft::storage::files::{Files, WriteAt};

/// The unit of atomic writes.
const SECTOR_BYTES: usize = 512;

/// A cloneable handle to a simulated disk, which holds one data directory and outlives the
/// processes that use it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Disk(Arc<Mutex<Image>>);

#[derive(Debug, Default)]
struct Image {
    contents: BTreeMap<u64, Content>,
    last_id: u64,
    /// Maps file names to content IDs, as seen by readers.
    names: BTreeMap<String, u64>,
    /// The durable directory entries. A power loss keeps these plus an arbitrary subset of
    /// `changes`.
    synced_names: BTreeMap<String, u64>,
    changes: Vec<NameChange>,
    /// The process currently attached to the disk.
    process: u64,
    /// Number of writes and syncs until the disk fails.
    fails_after: Option<u64>,
    is_failing: bool,
    /// Whether the injected failure represents a power loss rather than an I/O error.
    is_losing_power: bool,
    bytes_max: Option<usize>,
    syncs: u64,
}

#[derive(Debug, Default)]
struct Content {
    cached: Vec<u8>,
    synced: Vec<u8>,
    unsynced: Vec<UnsyncedWrite>,
}

#[derive(Debug)]
struct UnsyncedWrite {
    offset: usize,
    data: Vec<u8>,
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
    /// Attaches a new process to the disk. It loses access on a crash or when another process
    /// attaches.
    pub(crate) fn attach(&self) -> Arc<dyn Files> {
        let mut image = self.image();
        image.process += 1;
        Arc::new(MountedDisk {
            disk: self.clone(),
            process: image.process,
        })
    }

    /// Simulates a power loss, calling `is_kept` to decide whether each unsynced sector and
    /// directory change survives.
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
            for UnsyncedWrite { offset, data } in std::mem::take(&mut content.unsynced) {
                for (number, sector) in data.chunks(SECTOR_BYTES).enumerate() {
                    if is_kept() {
                        write_extending(
                            &mut content.synced,
                            offset + number * SECTOR_BYTES,
                            sector,
                        );
                    }
                }
            }
            content.cached = content.synced.clone();
        }

        image.names = image.synced_names.clone();
        image.drop_unlinked();
    }

    /// Makes the disk fail after the given number of operations, until it's healed.
    pub(crate) fn fail_after(&self, operations: u64) {
        self.image().fails_after = Some(operations);
    }

    /// Kills the process after the given number of disk operations.
    pub(crate) fn lose_power_after(&self, operations: u64) {
        let mut image = self.image();
        image.fails_after = Some(operations);
        image.is_losing_power = true;
    }

    /// Returns whether the injected failure represents a power loss.
    pub(crate) fn is_losing_power(&self) -> bool {
        self.image().is_losing_power
    }

    /// Limits free space to `bytes`.
    pub(crate) fn set_free_space(&self, bytes: usize) {
        let mut image = self.image();
        image.bytes_max = Some(image.used_bytes() + bytes);
    }

    /// Clears all injected failures and the free space limit.
    pub(crate) fn heal(&self) {
        let mut image = self.image();
        image.fails_after = None;
        image.is_failing = false;
        image.is_losing_power = false;
        image.bytes_max = None;
    }

    /// Returns the number of syncs so far.
    pub(crate) fn syncs(&self) -> u64 {
        self.image().syncs
    }

    /// Returns all files as a reader would see them.
    pub(crate) fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let image = self.image();
        let file = |(name, id): (&String, &u64)| (name.clone(), image.contents[id].cached.clone());
        image.names.iter().map(file).collect()
    }

    /// Replaces the disk's contents with `files`, fully synced.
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
        let ids = self.names.values().chain(self.synced_names.values());
        let linked_ids: BTreeSet<u64> = ids.copied().collect();
        self.contents.retain(|id, _| linked_ids.contains(id));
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

    /// Locks the disk for a write, returning any injected failure.
    fn writable(&self) -> io::Result<MutexGuard<'_, Image>> {
        let mut image = self.image()?;
        match image.fails_after {
            Some(0) => image.is_failing = true,
            Some(operations) => image.fails_after = Some(operations - 1),
            None => {}
        }
        if image.is_failing {
            Err(io::Error::other("input/output error"))
        } else {
            Ok(image)
        }
    }

    fn file(&self, id: u64) -> Box<dyn WriteAt> {
        let mount = Self {
            disk: self.disk.clone(),
            process: self.process,
        };
        Box::new(OpenFile { mount, id })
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
    mount: MountedDisk,
    id: u64,
}

impl WriteAt for OpenFile {
    fn write_at(&mut self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        let image = &mut *self.mount.writable()?;
        let used = image.used_bytes();
        let Some(content) = image.contents.get_mut(&self.id) else {
            return Ok(());
        };

        let grows_by = (offset + bytes.len()).saturating_sub(content.cached.len());
        if grows_by > 0 && image.bytes_max.is_some_and(|max| used + grows_by > max) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        write_extending(&mut content.cached, offset, bytes);
        content.unsynced.push(UnsyncedWrite {
            offset,
            data: bytes.to_vec(),
        });
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let id = self.id;
        let mut image = match self.mount.writable() {
            Ok(image) => image,
            Err(error) => {
                // As on Linux, data from a failed sync stays readable in the page cache but is
                // never written by a later sync.
                if let Ok(mut image) = self.mount.image()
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
            for UnsyncedWrite { offset, data } in std::mem::take(&mut content.unsynced) {
                write_extending(&mut content.synced, offset, &data);
            }
        }
        Ok(())
    }
}

fn write_extending(bytes: &mut Vec<u8>, offset: usize, data: &[u8]) {
    let end = offset + data.len();
    if bytes.len() < end {
        bytes.resize(end, 0);
    }
    bytes[offset..end].copy_from_slice(data);
}
