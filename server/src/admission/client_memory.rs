//! Counts the memory that each client uses on this replica.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The size of the read buffer that an unread frame or an HPACK entry can keep in memory.
pub(crate) const READ_BUFFER_BYTES: usize = 8 << 10;

/// Maximum number of unread frames that fit into the HTTP/2 window of a connection.
const FRAMES_MAX: usize = 4_096;

/// Memory of an idle connection with TLS, in bytes.
const CONNECTION_BYTES: usize = 40 << 10;

/// Memory that a connection uses: requests, responses, streams and subscriptions.
#[derive(Debug, Default)]
pub(crate) struct ClientMemory {
    /// In bytes, without unread responses.
    held: AtomicUsize,
    /// Size of its unread responses, in bytes. Many connections can wait for the same response.
    pub unread: AtomicUsize,
    /// The number of HTTP/2 frames with request data that were not read. Those of ended streams are
    /// never read.
    frames: AtomicUsize,
    /// The most that its HPACK table can keep, in bytes.
    pub hpack: AtomicUsize,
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
            hpack: AtomicUsize::new(0),
            all,
        })
    }

    pub(crate) fn bytes(&self) -> usize {
        self.held.load(Ordering::Relaxed) + self.unread.load(Ordering::Relaxed)
    }

    /// [`Self::bytes`], and the buffers that HTTP/2 and TLS may keep.
    pub(crate) fn estimate(&self) -> usize {
        let frames = self.frames.load(Ordering::Relaxed).min(FRAMES_MAX);
        let buffers = self.hpack.load(Ordering::Relaxed) + frames * READ_BUFFER_BYTES;
        self.bytes() + CONNECTION_BYTES + buffers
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
        self.frames.fetch_add(count, Ordering::Relaxed);
        self.add(bytes);
    }

    /// Subtracts a frame that was read. A frame without `bytes` was not counted.
    pub(crate) fn remove_frame(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let one_less = |frames: usize| frames.checked_sub(1);
        let _ = (self.frames).fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_less);
        self.remove(bytes);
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
    fn buffers_of_unread_frames_count_only_for_the_estimate() {
        let memory = ClientMemory::default();
        memory.add_frames(3, 3);
        memory.remove_frame(1);
        assert_eq!(memory.bytes(), 2);
        assert_eq!(
            memory.estimate(),
            CONNECTION_BYTES + 2 + 2 * READ_BUFFER_BYTES
        );
    }
}
