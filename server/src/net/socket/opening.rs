//! Detects a connection's first request and fixes up its `:authority` header.
//!
//! Given a target such as `ipv4:10.0.0.1:7080,10.0.0.2:7080`, gRPC's C core (C++, Python, Ruby,
//! PHP) sends the whole address list as `:authority`, and h2 rejects it for containing multiple
//! ports. Trimtab doesn't use the authority, so the extra separators are overwritten in place. Only
//! the first header block needs patching: these clients send the value there uncompressed, and
//! later blocks refer back to it.

use tokio::io::ReadBuf;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;

/// The HTTP/2 frame type that starts a request.
const HEADERS: u8 = 1;

/// HTTP/2's default maximum frame size. Also limits how much of an HTTP/1.1 request head is
/// scanned.
const FRAME_BYTES_MAX: usize = 16 * 1024;

/// First byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;

/// Terminates an HTTP/1.1 request head.
const EMPTY_LINE: &[u8] = b"\r\n\r\n";

/// The `:authority` header name as a length-prefixed HPACK literal.
const AUTHORITY_NAME: &[u8] = b"\x0a:authority";

/// Buffers a connection's initial bytes until they can be passed to the HTTP server.
#[derive(Debug, Default)]
pub(crate) struct Opening {
    bytes: Vec<u8>,
    /// The length of the prefix of `bytes` that is ready to be read.
    ready_bytes: usize,
    progress: Progress,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) enum Progress {
    /// Waiting for the HTTP/2 preface or an HTTP/1.1 request head.
    #[default]
    Connected,
    /// Waiting for the first HTTP/2 request. Holds the offset of the next frame in `bytes`.
    Http2(usize),
    /// A request has arrived or scanning has stopped, so all bytes pass through.
    Request,
}

impl Opening {
    pub(crate) fn progress(&self) -> Progress {
        self.progress
    }

    /// Returns whether reads must still go through [`Opening::read`].
    pub(crate) fn has_more(&self) -> bool {
        self.progress != Progress::Request || !self.bytes.is_empty()
    }

    /// Appends bytes received from the client. An empty slice signals EOF.
    pub(crate) fn receive(&mut self, received: &[u8]) {
        let searched = self.bytes.len().saturating_sub(EMPTY_LINE.len());
        self.bytes.extend_from_slice(received);

        if self.progress == Progress::Connected {
            self.progress = self.read_preface(searched);
        }
        if let Progress::Http2(next) = self.progress {
            self.progress = self.read_frames(next);
        }
        // On EOF, release all buffered bytes to the server.
        if received.is_empty() {
            self.progress = Progress::Request;
        }

        match self.progress {
            Progress::Connected => {}
            Progress::Http2(next) => self.ready_bytes = next.min(self.bytes.len()),
            Progress::Request => self.ready_bytes = self.bytes.len(),
        }
    }

    /// Looks for the HTTP/2 preface or a complete HTTP/1.1 request head, skipping the `searched`
    /// bytes that were already scanned.
    fn read_preface(&self, searched: usize) -> Progress {
        if self.bytes.starts_with(PREFACE) {
            return Progress::Http2(PREFACE.len());
        }
        if self.bytes.first() == Some(&TLS_HANDSHAKE) {
            // The client is attempting TLS on a plaintext port. Pass the bytes through so that it
            // gets an error immediately.
            return Progress::Request;
        }
        // Wait for more data if this could be a partial preface. The preface contains an empty
        // line, which the search below would mistake for the end of an HTTP/1.1 head.
        if PREFACE.starts_with(&self.bytes) {
            return Progress::Connected;
        }

        // Skip any empty lines before the request, which would look like the end of its head.
        let first = self.bytes.iter().position(|byte| !b"\r\n".contains(byte));
        let start = searched.max(first.unwrap_or(self.bytes.len()));
        let has_head = self.bytes[start..]
            .windows(EMPTY_LINE.len())
            .any(|window| window == EMPTY_LINE);
        if has_head || self.bytes.len() > FRAME_BYTES_MAX {
            Progress::Request
        } else {
            Progress::Connected
        }
    }

    /// Scans frames from offset `next`, patching the first header block once it's complete.
    fn read_frames(&mut self, mut next: usize) -> Progress {
        while let Some(head) = self.bytes.get(next..next + FRAME_HEADER_BYTES) {
            // A frame header starts with a 24-bit payload length, followed by the frame type.
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
            let end = next + FRAME_HEADER_BYTES + length;
            if length > FRAME_BYTES_MAX {
                return Progress::Request;
            }

            if head[3] == HEADERS {
                let Some(block) = self.bytes.get_mut(next..end) else {
                    break;
                };
                patch_authority(block);
                return Progress::Request;
            }
            next = end;
        }
        Progress::Http2(next)
    }

    /// Moves ready bytes to `into`. Returns whether there were any.
    pub(crate) fn read(&mut self, into: &mut ReadBuf<'_>) -> bool {
        let count = self.ready_bytes.min(into.remaining());
        into.put_slice(&self.bytes[..count]);
        self.bytes.drain(..count);
        self.ready_bytes -= count;
        if let Progress::Http2(next) = &mut self.progress {
            *next -= count;
        }
        count > 0
    }
}

/// Returns the contents of the HPACK string at the start of `bytes`, or `None` if the string is
/// truncated or Huffman-coded.
fn hpack_string_mut(bytes: &mut [u8]) -> Option<&mut [u8]> {
    // The first byte's high bit indicates Huffman coding. Lengths of 127 or more continue in the
    // following bytes, seven bits at a time (RFC 7541, section 5.1).
    let (start, length) = match *bytes {
        [length @ 0..127, ..] => (1, usize::from(length)),
        [127, low @ 0..=127, ..] => (2, 127 + usize::from(low)),
        [127, low, high @ 0..=127, ..] => {
            (3, 127 + usize::from(low & 127) + (usize::from(high) << 7))
        }
        _ => return None,
    };
    bytes.get_mut(start..start + length)
}

/// Rewrites a multi-address `:authority` in place so that it parses as a single authority.
fn patch_authority(block: &mut [u8]) {
    let Some(name_start) = block
        .windows(AUTHORITY_NAME.len())
        .position(|window| window == AUTHORITY_NAME)
    else {
        return;
    };
    let Some(value) = hpack_string_mut(&mut block[name_start + AUTHORITY_NAME.len()..]) else {
        return;
    };

    let Some(comma) = value.iter().position(|byte| *byte == b',') else {
        return;
    };
    // Only one port separator may remain, but the value must keep its length. Replace all
    // punctuation after the first address with dots.
    for byte in &mut value[comma..] {
        if !byte.is_ascii_alphanumeric() {
            *byte = b'.';
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SETTINGS: &[u8] = b"\0\0\x06\x04\0\0\0\0\0\0\x03\0\0\0\x01";
    const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0\x01\x01\x01\x01\x01\x01\x01\x01";

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).expect("short").to_be_bytes();
        let head = [length[1], length[2], length[3], kind, 4, 0, 0, 0, 1];
        [&head, payload].concat()
    }

    /// Builds the initial bytes that gRPC's C core sends on a connection.
    fn connection(authority: &str) -> Vec<u8> {
        let length = u8::try_from(authority.len()).expect("short");
        let length = match length {
            0..127 => vec![length],
            _ => vec![127, length - 127],
        };
        let block = [
            b"@\x05:path\x02/a@\x0a:authority",
            &*length,
            authority.as_bytes(),
            b"\x83",
        ];
        let data = frame(0, b"\x0a:authority\x03a,b");
        [PREFACE, SETTINGS, &frame(HEADERS, &block.concat()), &data].concat()
    }

    /// Feeds `sent` to an `Opening` in chunks, and returns its output and final state.
    fn read(sent: &[u8], chunk_size: usize) -> (Vec<u8>, Opening) {
        let mut opening = Opening::default();
        let mut all = Vec::new();
        for bytes in sent.chunks(chunk_size) {
            opening.receive(bytes);
            let mut into = vec![0; 1 << 16];
            let mut into = ReadBuf::new(&mut into);
            opening.read(&mut into);
            all.extend_from_slice(into.filled());
        }
        (all, opening)
    }

    #[test]
    fn first_of_several_authorities_is_kept() {
        let many = ["10.0.0.1:7080"; 10].join(",");
        let one = format!("10.0.0.1:7080{}", ".10.0.0.1.7080".repeat(9));
        for (sent, expected) in [
            ("10.0.0.1:1,10.0.0.2:2", "10.0.0.1:1.10.0.0.2.2"),
            ("[::1]:1,[::1]:2", "[::1]:1....1..2"),
            ("trimtab:7080", "trimtab:7080"),
            (&many, &one),
        ] {
            for chunk_size in [1, 7, 1_000] {
                let (read, _) = read(&connection(sent), chunk_size);
                assert_eq!(read, connection(expected), "{chunk_size}");
            }
        }
    }

    #[test]
    fn detects_first_request_regardless_of_chunking() {
        let after = |sent: &[&[u8]], chunk_size| read(&sent.concat(), chunk_size).1.progress();
        let get = b"GET /metrics HTTP/1.1\r\nhost: a\r\n";
        for chunk_size in [1, 5, 1_000] {
            let frames = [PREFACE, SETTINGS, PING];
            assert!(matches!(after(&frames, chunk_size), Progress::Http2(_)));
            let request = [&frames[..], &[b"\0\0\0\x01\0\0\0\0\x01"]].concat();
            assert_eq!(after(&request, chunk_size), Progress::Request);
            assert_eq!(after(&[&PREFACE[..20]], chunk_size), Progress::Connected);
            assert_eq!(after(&[get], chunk_size), Progress::Connected);
            assert_eq!(after(&[get, b"\r\n"], chunk_size), Progress::Request);
            let empty_lines = [b"\r\n\r\n", &get[..]];
            assert_eq!(after(&empty_lines, chunk_size), Progress::Connected);
        }
    }

    proptest! {
        #[test]
        fn other_bytes_pass_unchanged(bytes: Vec<u8>, has_preface: bool, chunk_size in 1..50_usize) {
            let preface = if has_preface { PREFACE } else { &[] };
            let sent = [preface, &bytes].concat();
            let (read, _) = read(&sent, chunk_size);
            prop_assert!(sent.starts_with(&read));
        }
    }
}
