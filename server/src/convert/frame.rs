//! Adds the 5-byte gRPC header to encoded messages.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

/// Size of the gRPC frame header, which contains a compression flag and the message length.
pub(crate) const FRAME_HEADER_BYTES: usize = 5;

/// Encodes a message as a gRPC frame.
pub(crate) fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = frame_header(length);
    // Encoding can't fail because the buffer was sized for the message.
    let _ = message.encode(&mut bytes);
    bytes.freeze()
}

/// Appends an encoded field to a framed message.
pub(crate) fn append_to_frame(framed: &Bytes, field: &[u8]) -> Bytes {
    let message = framed.get(FRAME_HEADER_BYTES..).unwrap_or_default();
    let mut bytes = frame_header(message.len() + field.len());
    bytes.put_slice(message);
    bytes.put_slice(field);
    bytes.freeze()
}

/// Returns a buffer containing the frame header, with room for a `length`-byte message.
fn frame_header(length: usize) -> BytesMut {
    let mut bytes = BytesMut::with_capacity(FRAME_HEADER_BYTES + length);
    // Compression flag: uncompressed.
    bytes.put_u8(0);
    // Registry limits keep messages far below 4 GiB.
    bytes.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    bytes
}
