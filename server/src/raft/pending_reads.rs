//! Tracks linearizable reads, which wait first for a read index and then for that index to be
//! applied.

use std::collections::BTreeMap;
use std::mem;

use super::error::ProposeError;
use crate::raft::request::Reply;

/// Maximum number of waiting readers. Any more are rejected as overload.
const READERS_MAX: usize = 16_384;

/// Ticks before retrying a read index request, which Raft may have silently dropped. Much longer
/// than a round trip.
const RETRY_TICKS: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct PendingReads {
    last_id: u64,
    reads: BTreeMap<u64, Read>,
    /// Total number of waiting readers across `reads`.
    reader_count: usize,
}

/// A read index request shared by all readers that arrived in the same round.
#[derive(Debug, Default)]
struct Read {
    readers: Vec<Reply<u64>>,
    /// Whether the replica issued this read itself. When such a read completes, the replica knows
    /// that it has caught up.
    is_internal: bool,
    /// The index to wait for, once Raft has returned it.
    index: Option<u64>,
    ticks_since_request: u32,
}

impl PendingReads {
    /// Adds one read that all `readers` share, and returns its ID. Readers beyond `READERS_MAX` are
    /// rejected. Returns `None` if no reader was accepted.
    pub(super) fn add(&mut self, mut readers: Vec<Reply<u64>>) -> Option<u64> {
        let room = READERS_MAX.saturating_sub(self.reader_count);
        for rejected in readers.drain(room.min(readers.len())..) {
            let _ = rejected.send(Err(ProposeError::Overloaded {
                reason: format!("this replica already has {READERS_MAX} pending reads"),
            }));
        }
        if readers.is_empty() {
            return None;
        }

        self.reader_count += readers.len();
        Some(self.insert(Read {
            readers,
            ..Read::default()
        }))
    }

    /// Adds the replica's own catch-up read and returns its ID, or `None` if one is already
    /// pending.
    pub(super) fn add_internal(&mut self) -> Option<u64> {
        if self.reads.values().any(|read| read.is_internal) {
            return None;
        }
        Some(self.insert(Read {
            is_internal: true,
            ..Read::default()
        }))
    }

    pub(super) fn remove_internal(&mut self) {
        self.reads.retain(|_, read| !read.is_internal);
    }

    fn insert(&mut self, read: Read) -> u64 {
        self.last_id += 1;
        self.reads.insert(self.last_id, read);
        self.last_id
    }

    /// Records the index that must be applied before read `id` completes.
    pub(super) fn set_index(&mut self, id: u64, index: u64) {
        if let Some(read) = self.reads.get_mut(&id) {
            // A retried request can get two responses, so keep the first index. It already covers
            // everything committed before the read began, and waiting for a later index would only
            // add latency.
            read.index.get_or_insert(index);
        }
    }

    /// Advances one tick, drops abandoned reads and returns the IDs of the reads to retry.
    pub(super) fn tick(&mut self) -> Vec<u64> {
        self.reads.retain(|_, read| {
            read.readers.retain(|reader| !reader.is_closed());
            read.is_internal || !read.readers.is_empty()
        });
        self.reader_count = self.reads.values().map(|read| read.readers.len()).sum();

        let mut to_retry = Vec::new();
        for (id, read) in &mut self.reads {
            read.ticks_since_request += 1;
            if read.index.is_none() && read.ticks_since_request >= RETRY_TICKS {
                read.ticks_since_request = 0;
                to_retry.push(*id);
            }
        }
        to_retry
    }

    /// Returns the reads that don't have a read index yet.
    pub(super) fn unconfirmed(&self) -> Vec<u64> {
        self.reads
            .iter()
            .filter(|(_, read)| read.index.is_none())
            .map(|(id, _)| *id)
            .collect()
    }

    /// Completes the reads whose index is at most `applied`, and returns whether the replica's own
    /// read was among them.
    pub(super) fn complete(&mut self, applied: u64) -> bool {
        let is_ready = |read: &Read| read.index.is_some_and(|index| index <= applied);
        let (ready, waiting): (BTreeMap<_, _>, _) = mem::take(&mut self.reads)
            .into_iter()
            .partition(|(_, read)| is_ready(read));
        self.reads = waiting;

        let mut internal_read_done = false;
        for read in ready.into_values() {
            internal_read_done |= read.is_internal;
            self.reader_count -= read.readers.len();
            for reader in read.readers {
                let _ = reader.send(Ok(applied));
            }
        }
        internal_read_done
    }

    /// Fails all pending reads after a disk failure.
    pub(super) fn fail(&mut self, reason: &str) {
        self.reader_count = 0;
        for read in mem::take(&mut self.reads).into_values() {
            for reader in read.readers {
                let reason = reason.to_owned();
                let _ = reader.send(Err(ProposeError::Halted { reason }));
            }
        }
    }
}
