//! Limits the memory of a message before it is decoded. A field of 2 bytes can take hundreds of
//! bytes in memory.

use std::marker::PhantomData;

use bytes::Buf;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder};

use crate::net::admission::limits::DECODED_BYTES_MAX;
use crate::net::admission::rejection::AdmissionError;

/// The maximum depth of nested messages. prost has the same limit.
const DEPTH_MAX: usize = 100;

/// Initial size of the buffer for the requests of a stream, in bytes. Each caller has a buffer,
/// and most requests are acks.
const BUFFER_BYTES: usize = 128;

/// The parts of a message type that can take much memory.
#[derive(Debug)]
pub struct Shape {
    /// Memory of one field, in bytes, roughly.
    pub field_bytes: usize,
    /// The numbers and shapes of the fields that contain repeated messages.
    pub nested: &'static [(u32, &'static Shape)],
}

/// Decodes the messages of a stream after [`check`].
pub(crate) struct CheckedDecoder<T>(&'static Shape, PhantomData<T>);

/// Checks that an encoded message needs at most `DECODED_BYTES_MAX` when it is decoded.
///
/// # Errors
/// RESOURCE_EXHAUSTED: the message has too many fields. INVALID_ARGUMENT: it cannot be decoded.
pub fn check(message: &[u8], shape: &Shape) -> Result<(), Status> {
    let mut bytes = 0;
    match add_fields(&mut bytes, message, shape, 0) {
        Some(()) => Ok(()),
        None if bytes > DECODED_BYTES_MAX => Err(AdmissionError::TooManyFields.into()),
        None => Err(Status::invalid_argument("the request cannot be decoded")),
    }
}

/// Adds the memory of each field to `bytes`. Returns `None` at a limit or at an invalid field.
fn add_fields(bytes: &mut usize, mut message: &[u8], shape: &Shape, depth: usize) -> Option<()> {
    while !message.is_empty() {
        *bytes += shape.field_bytes;
        if *bytes > DECODED_BYTES_MAX || depth > DEPTH_MAX {
            return None;
        }

        let (number, wire_type) = decode_key(&mut message).ok()?;
        match shape.nested.iter().find(|(nested, _)| *nested == number) {
            Some((_, shape)) if wire_type == WireType::LengthDelimited => {
                let encoded_length = decode_varint(&mut message).ok()?;
                let length = usize::try_from(encoded_length).ok()?;
                add_fields(bytes, message.split_off(..length)?, shape, depth + 1)?;
            }
            _ => skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?,
        }
    }
    Some(())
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
        // tonic has the whole message in one piece.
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

    /// Eight fields fit. Field 1 has the same type.
    static TREE: Shape = Shape {
        field_bytes: DECODED_BYTES_MAX / 8,
        nested: &[(1, &TREE)],
    };

    fn code(message: &[u8]) -> Code {
        check(message, &TREE).map_or_else(|status| status.code(), |()| Code::Ok)
    }

    #[test]
    fn fields_of_nested_messages_count_and_those_of_texts_do_not() {
        let with = |key: u8, fields: u8| {
            [&[key, 2 * fields][..], &b"\x0a\x00".repeat(fields.into())].concat()
        };
        assert_eq!(code(&with(0x0a, 7)), Code::Ok);
        assert_eq!(code(&with(0x0a, 8)), Code::ResourceExhausted);
        assert_eq!(code(&with(0x12, 50)), Code::Ok);
    }

    /// prost decodes it before it finds the error.
    #[test]
    fn field_that_is_longer_than_its_message_is_refused() {
        assert_eq!(code(b"\x0a\x02\x0a\x02\x12\x00"), Code::InvalidArgument);
    }
}
