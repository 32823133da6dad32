//! Tracks how many response bytes are waiting to be sent on a connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use crate::net::admission::limits::UNSENT_BYTES_MAX;

/// Frames below this size aren't tracked, which saves an allocation per frame. The send buffer
/// already limits how much memory small frames can use.
const TRACKED_BYTES_MIN: usize = 1 << 10;

/// A connection's unsent byte count. If several connections share a buffer, each of them counts the
/// buffer's full size.
#[derive(Debug, Default)]
pub(crate) struct UnsentBytes(Arc<AtomicUsize>);

struct TrackedBytes {
    bytes: Bytes,
    unsent: Arc<AtomicUsize>,
}

impl UnsentBytes {
    pub(crate) fn is_excessive(&self) -> bool {
        self.0.load(Ordering::Relaxed) > UNSENT_BYTES_MAX
    }

    /// Wraps `bytes` so that they count as unsent until dropped.
    pub(crate) fn track(&self, bytes: Bytes) -> Bytes {
        if bytes.len() < TRACKED_BYTES_MIN {
            return bytes;
        }
        self.0.fetch_add(bytes.len(), Ordering::Relaxed);
        let unsent = Arc::clone(&self.0);
        Bytes::from_owner(TrackedBytes { bytes, unsent })
    }
}

impl AsRef<[u8]> for TrackedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for TrackedBytes {
    fn drop(&mut self) {
        self.unsent.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}
