//! The memory of the request data that arrives on an HTTP/2 connection (pure).
//!
//! The HTTP/2 library keeps up to 1 MB until the requests read it. It does not tell how much it
//! keeps.

use crate::admission::client_memory::READ_BUFFER_BYTES;

const PREFACE_BYTES: usize = 24;
const HEAD_BYTES: usize = 9;

/// The type of an HTTP/2 frame with request data.
const DATA: u8 = 0;

/// The type of an HTTP/2 frame with headers or trailers.
const HEADERS: u8 = 1;

/// Memory of the trailers of a request, in bytes. It counts until the connection ends, because gRPC
/// clients send none.
const TRAILERS_BYTES: usize = 64 << 10;

/// Maximum number of entries in the HPACK table of a connection.
const HPACK_ENTRIES_MAX: usize = 128;

/// Minimum memory of a frame, in bytes.
const FRAME_BYTES_MIN: usize = 256;

#[derive(Debug)]
pub(crate) struct DataFrames {
    /// Bytes before the next head of a frame.
    skipped: usize,
    head: [u8; HEAD_BYTES],
    /// Received bytes of `head`.
    received: usize,
    /// The id of the newest stream. Later streams have higher ids.
    stream: u32,
    /// All received bytes.
    total: usize,
}

impl Default for DataFrames {
    fn default() -> DataFrames {
        DataFrames {
            skipped: PREFACE_BYTES,
            head: [0; HEAD_BYTES],
            received: 0,
            stream: 0,
            total: 0,
        }
    }
}

impl DataFrames {
    /// Adds received bytes. Returns the number of DATA frames that begin in them, and their memory
    /// with that of trailers.
    pub(crate) fn receive(&mut self, mut bytes: &[u8]) -> (usize, usize) {
        let (mut count, mut memory) = (0, 0);
        self.total = self.total.saturating_add(bytes.len());
        while !bytes.is_empty() {
            let skipped = self.skipped.min(bytes.len());
            self.skipped -= skipped;
            bytes = &bytes[skipped..];
            let missing = &mut self.head[self.received..];
            let (part, rest) = bytes.split_at(missing.len().min(bytes.len()));
            missing[..part.len()].copy_from_slice(part);
            self.received += part.len();
            bytes = rest;
            if self.received == HEAD_BYTES {
                self.received = 0;
                let [high, middle, low, kind, _flags, stream @ ..] = self.head;
                // The first bit is reserved.
                let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
                self.skipped = u32::from_be_bytes([0, high, middle, low]) as usize;
                match kind {
                    DATA => {
                        count += usize::from(self.skipped > 0);
                        memory += frame_memory(self.skipped);
                    }
                    HEADERS if stream <= self.stream => memory += TRAILERS_BYTES,
                    HEADERS => self.stream = stream,
                    _ => {}
                }
            }
        }
        (count, memory)
    }

    /// The most memory that the HPACK table can keep. Each request can add an entry that keeps a
    /// read buffer.
    pub(crate) fn hpack_bytes(&self) -> usize {
        let requests = self.stream.div_ceil(2) as usize;
        (requests.min(HPACK_ENTRIES_MAX) * READ_BUFFER_BYTES).min(self.total)
    }
}

/// The memory of a DATA frame with this length.
pub(crate) fn frame_memory(length: usize) -> usize {
    match length {
        0 => 0,
        _ => length.max(FRAME_BYTES_MIN),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_frames_are_counted_however_the_bytes_are_split() {
        let frame = |kind: u8, length: usize| {
            let size = (length as u32).to_be_bytes();
            let head = [size[1], size[2], size[3], kind, 0, 0, 0, 0, 1];
            [&head[..], &vec![DATA; length]].concat()
        };
        let sent = [
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            frame(4, 6),
            frame(DATA, 1_000),
            frame(HEADERS, 300),
            frame(DATA, 0),
            frame(DATA, 5),
            frame(HEADERS, 20),
        ]
        .concat();
        for size in [1, 2, 10, 100, sent.len()] {
            let mut frames = DataFrames::default();
            let memory: usize = sent.chunks(size).map(|part| frames.receive(part).1).sum();
            assert_eq!(memory, 1_000 + FRAME_BYTES_MIN + TRAILERS_BYTES, "{size}");
            assert_eq!(frames.hpack_bytes(), sent.len(), "no more than was sent");
        }
    }
}
