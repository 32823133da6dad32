//! Adds the 5-byte gRPC header to encoded messages.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

/// The size of the header, which has a compression flag and the length of the message.
pub(crate) const FRAME_HEADER_BYTES: usize = 5;

/// Encodes a message with its header.
pub(crate) fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = frame_header(length);
    // Cannot fail: the buffer has the right capacity.
    let _ = message.encode(&mut bytes);
    bytes.freeze()
}

/// Appends an encoded field to a framed message.
pub(crate) fn frame_with(framed: &Bytes, field: &[u8]) -> Bytes {
    let message = framed.get(FRAME_HEADER_BYTES..).unwrap_or_default();
    let mut bytes = frame_header(message.len() + field.len());
    bytes.put_slice(message);
    bytes.put_slice(field);
    bytes.freeze()
}

/// A buffer with the header of a message of this length.
fn frame_header(length: usize) -> BytesMut {
    let mut bytes = BytesMut::with_capacity(FRAME_HEADER_BYTES + length);
    // The flag 0 means that the message is not compressed.
    bytes.put_u8(0);
    // Limits keep messages far below 4 GiB.
    bytes.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    bytes
}
