//! Rejects protobuf messages that would use too much memory once decoded.
//!
//! Limiting the encoded size isn't enough, because a 2-byte field can expand to hundreds of bytes.

use std::marker::PhantomData;

use bytes::Buf;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder};

use crate::net::admission::limits::DECODED_BYTES_MAX;
use crate::net::admission::rejection::AdmissionError;

/// Maximum message nesting depth. Matches prost's limit.
const DEPTH_MAX: usize = 100;

/// Initial size of a stream's request buffer. Every caller needs a buffer and most requests are
/// just acks, so the size is kept small.
const BUFFER_BYTES: usize = 128;

/// A model of a message type's memory use after decoding.
#[derive(Debug)]
pub struct Shape {
    /// Approximate memory used per field, in bytes.
    pub field_bytes: usize,
    /// The field number and shape of each nested message whose own fields must also be counted.
    pub nested: &'static [(u32, &'static Shape)],
}

/// A decoder that runs [`check`] on each message before decoding it.
pub(crate) struct CheckedDecoder<T>(&'static Shape, PhantomData<T>);

/// Checks that a message's estimated decoded size is within `DECODED_BYTES_MAX`.
///
/// # Errors
///
/// Returns `RESOURCE_EXHAUSTED` if the message has too many fields, or `INVALID_ARGUMENT` if it's
/// malformed.
pub fn check(message: &[u8], shape: &Shape) -> Result<(), Status> {
    let mut bytes = 0;
    add_fields(&mut bytes, message, shape, 0).map_err(|error| match error {
        ScanError::TooLarge => AdmissionError::TooManyFields.into(),
        ScanError::Malformed => Status::invalid_argument("failed to decode request"),
    })
}

enum ScanError {
    TooLarge,
    /// The message is invalid or too deeply nested.
    Malformed,
}

impl From<DecodeError> for ScanError {
    fn from(_: DecodeError) -> Self {
        Self::Malformed
    }
}

/// Adds each field's estimated size to `bytes`.
fn add_fields(
    bytes: &mut usize,
    mut message: &[u8],
    shape: &Shape,
    depth: usize,
) -> Result<(), ScanError> {
    while !message.is_empty() {
        *bytes += shape.field_bytes;
        if *bytes > DECODED_BYTES_MAX {
            return Err(ScanError::TooLarge);
        }
        if depth > DEPTH_MAX {
            return Err(ScanError::Malformed);
        }

        let (number, wire_type) = decode_key(&mut message)?;
        match shape.nested.iter().find(|(nested, _)| *nested == number) {
            Some((_, nested_shape)) if wire_type == WireType::LengthDelimited => {
                let encoded_length = decode_varint(&mut message)?;
                let length = usize::try_from(encoded_length).map_err(|_| ScanError::Malformed)?;
                let payload = message.split_off(..length).ok_or(ScanError::Malformed)?;
                add_fields(bytes, payload, nested_shape, depth + 1)?;
            }
            _ => skip_field(wire_type, number, &mut message, DecodeContext::default())?,
        }
    }
    Ok(())
}

impl<T> CheckedDecoder<T> {
    pub(crate) fn new(shape: &'static Shape) -> Self {
        Self(shape, PhantomData)
    }
}

impl<T: Message + Default> Decoder for CheckedDecoder<T> {
    type Item = T;
    type Error = Status;

    fn decode(&mut self, received: &mut DecodeBuf<'_>) -> Result<Option<T>, Status> {
        // tonic buffers messages contiguously, so the first chunk is the whole message.
        check(received.chunk(), self.0)?;
        T::decode(received)
            .map(Some)
            .map_err(|error| Status::invalid_argument(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BUFFER_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    /// A recursive message type that reaches the limit at eight fields.
    static TREE: Shape = Shape {
        field_bytes: DECODED_BYTES_MAX / 8,
        nested: &[(1, &TREE)],
    };

    fn code(message: &[u8]) -> Code {
        check(message, &TREE).map_or_else(|status| status.code(), |()| Code::Ok)
    }

    #[test]
    fn counts_nested_fields_but_not_string_contents() {
        let with = |key: u8, fields: u8| {
            [&[key, 2 * fields][..], &b"\x0a\x00".repeat(fields.into())].concat()
        };
        assert_eq!(code(&with(0x0a, 7)), Code::Ok);
        assert_eq!(code(&with(0x0a, 8)), Code::ResourceExhausted);
        assert_eq!(code(&with(0x12, 50)), Code::Ok);
    }

    /// prost would decode the overlong field before noticing the error.
    #[test]
    fn rejects_field_that_overruns_its_message() {
        assert_eq!(code(b"\x0a\x02\x0a\x02\x12\x00"), Code::InvalidArgument);
    }
}
