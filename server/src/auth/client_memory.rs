//! Counts the memory that each client uses on this replica.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of unread HTTP/2 frames of a connection that count with their size only. Some are never read: their streams
/// have ended.
const FRAMES_FREE: usize = 64;

/// The size of the read buffer that each further frame can keep in memory.
const READ_BUFFER_BYTES: usize = 8 << 10;

/// Memory that a connection uses: requests, responses, streams and subscriptions.
#[derive(Debug, Default)]
pub(crate) struct ClientMemory {
    /// In bytes, without unread responses.
    held: AtomicUsize,
    /// Size of its unread responses, in bytes. Many connections can wait for the same response.
    pub unread: AtomicUsize,
    /// The number of HTTP/2 frames with request data that wait to be read.
    frames: AtomicUsize,
    /// The sum of `held` of all connections.
    all: Arc<AtomicUsize>,
}

/// Memory that counts until it is dropped.
#[derive(Debug)]
pub(crate) struct HeldMemory {
    client: Arc<ClientMemory>,
    bytes: usize,
}

impl ClientMemory {
    pub(crate) fn new(all: Arc<AtomicUsize>) -> Arc<ClientMemory> {
        Arc::new(ClientMemory {
            held: AtomicUsize::new(0),
            unread: AtomicUsize::new(0),
            frames: AtomicUsize::new(0),
            all,
        })
    }

    pub(crate) fn bytes(&self) -> usize {
        self.held.load(Ordering::Relaxed) + self.unread.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, bytes: usize) {
        self.held.fetch_add(bytes, Ordering::Relaxed);
        self.all.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn remove(&self, bytes: usize) {
        let rest = |held: usize| Some(held.saturating_sub(bytes));
        let before = (self.held).fetch_update(Ordering::Relaxed, Ordering::Relaxed, rest);
        let removed = bytes.min(before.unwrap_or_default());
        self.all.fetch_sub(removed, Ordering::Relaxed);
    }

    /// Counts frames with request data that have arrived. They have `bytes` together.
    pub(crate) fn add_frames(&self, count: usize, bytes: usize) {
        let before = self.frames.fetch_add(count, Ordering::Relaxed);
        let buffers = (before + count).saturating_sub(FRAMES_FREE.max(before));
        self.add(bytes + buffers * READ_BUFFER_BYTES);
    }

    /// Subtracts a frame that was read. A frame without `bytes` was not counted.
    pub(crate) fn remove_frame(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let one_less = |frames: usize| frames.checked_sub(1);
        let before = (self.frames).fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_less);
        let had_buffer = before.is_ok_and(|frames| frames > FRAMES_FREE);
        self.remove(bytes + usize::from(had_buffer) * READ_BUFFER_BYTES);
    }

    pub(crate) fn hold(self: &Arc<Self>, bytes: usize) -> HeldMemory {
        self.add(bytes);
        HeldMemory {
            client: Arc::clone(self),
            bytes,
        }
    }
}

impl Drop for ClientMemory {
    fn drop(&mut self) {
        // Requests that were never read.
        self.all.fetch_sub(*self.held.get_mut(), Ordering::Relaxed);
    }
}

impl HeldMemory {
    pub(crate) fn set(&mut self, bytes: usize) {
        if bytes != self.bytes {
            self.client.add(bytes);
            self.client.remove(self.bytes);
            self.bytes = bytes;
        }
    }
}

impl Drop for HeldMemory {
    fn drop(&mut self) {
        self.client.remove(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_unread_frames_count_with_their_buffers() {
        let memory = ClientMemory::default();
        memory.add_frames(FRAMES_FREE - 1, FRAMES_FREE - 1);
        assert_eq!(memory.bytes(), FRAMES_FREE - 1);
        memory.add_frames(3, 3);
        assert_eq!(memory.bytes(), FRAMES_FREE + 2 + 2 * READ_BUFFER_BYTES);
        (0..FRAMES_FREE + 2).for_each(|_| memory.remove_frame(1));
        assert_eq!(memory.bytes(), 0);
    }
}
