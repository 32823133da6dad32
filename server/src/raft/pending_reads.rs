//! Linearizable reads that wait: for the answer of Raft, then until its index is applied.

use std::collections::BTreeMap;
use std::mem;

use super::error::ProposeError;
use crate::raft::request::Reply;

/// Maximum number of callers that wait for a read. More are refused as overload.
const CALLERS_MAX: usize = 16_384;

/// Ticks after which an unanswered read is requested again. Raft may have dropped it silently. A
/// round trip is far shorter.
const RETRY_TICKS: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct PendingReads {
    last_id: u64,
    reads: BTreeMap<u64, Read>,
    /// The number of callers in all of `reads`.
    callers: usize,
}

/// The callers of one round share a read.
#[derive(Debug, Default)]
struct Read {
    callers: Vec<Reply<u64>>,
    /// Whether the replica itself requested the read, to learn whether it has caught up.
    is_internal: bool,
    /// The index that must be applied. `None` until Raft has answered.
    index: Option<u64>,
    ticks_since_request: u32,
}

impl PendingReads {
    /// Adds a read, and returns its id. Callers above the limit are refused. `None` if no caller is
    /// left.
    pub(super) fn add(&mut self, mut callers: Vec<Reply<u64>>) -> Option<u64> {
        let room = CALLERS_MAX.saturating_sub(self.callers);
        for rejected in callers.drain(room.min(callers.len())..) {
            let _ = rejected.send(Err(ProposeError::Overloaded {
                reason: format!("{CALLERS_MAX} reads are waiting on this replica"),
            }));
        }
        if callers.is_empty() {
            return None;
        }

        self.callers += callers.len();
        Some(self.insert(Read {
            callers,
            ..Read::default()
        }))
    }

    /// Adds a read of the replica itself, and returns its id. `None` if there is one already.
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

    /// Raft has answered: the read is complete when `index` is applied.
    pub(super) fn set_index(&mut self, read: u64, index: u64) {
        if let Some(read) = self.reads.get_mut(&read) {
            // A repeated request may get two answers. The first index already covers all that was
            // committed before the read began. A later one would only make the callers wait longer.
            read.index.get_or_insert(index);
        }
    }

    /// Advances the time by one tick, and returns the reads to request again. Removes reads whose
    /// callers have given up.
    pub(super) fn tick(&mut self) -> Vec<u64> {
        self.reads.retain(|_, read| {
            read.callers.retain(|caller| !caller.is_closed());
            read.is_internal || !read.callers.is_empty()
        });
        self.callers = self.reads.values().map(|read| read.callers.len()).sum();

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

    /// All reads that Raft has not answered.
    pub(super) fn unconfirmed(&self) -> Vec<u64> {
        self.reads
            .iter()
            .filter(|(_, read)| read.index.is_none())
            .map(|(id, _)| *id)
            .collect()
    }

    /// Entries up to `applied` are applied: answers the reads that waited for them. Returns whether
    /// the replica's own read is complete.
    pub(super) fn complete(&mut self, applied: u64) -> bool {
        let is_ready = |read: &Read| read.index.is_some_and(|index| index <= applied);
        let (ready, waiting): (BTreeMap<_, _>, _) = mem::take(&mut self.reads)
            .into_iter()
            .partition(|(_, read)| is_ready(read));
        self.reads = waiting;

        let mut internal_read_done = false;
        for read in ready.into_values() {
            internal_read_done |= read.is_internal;
            self.callers -= read.callers.len();
            for caller in read.callers {
                let _ = caller.send(Ok(applied));
            }
        }
        internal_read_done
    }

    /// Answers all callers with an error: no result can come.
    pub(super) fn fail(&mut self, reason: &str) {
        self.callers = 0;
        for read in mem::take(&mut self.reads).into_values() {
            for caller in read.callers {
                let reason = reason.to_owned();
                let _ = caller.send(Err(ProposeError::Halted { reason }));
            }
        }
    }
}
