//! Rejects operator changes that set fields from a newer release.
//!
//! prost silently drops unknown fields while decoding. Without this check, the replica would apply
//! the change but ignore the new fields, even a field that requests a safety check.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use tonic::Status;
use trimtab_proto::v1::FILE_DESCRIPTOR_SET;

use crate::net::admission::rejection::AdmissionError;

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::load);

/// An index of the public API. Type names are fully qualified, as in `.trimtab.v1.Route`.
#[derive(Default)]
struct Schema {
    /// The request type for each gRPC path.
    request_types: HashMap<String, String>,
    /// The fields of each message type.
    fields: HashMap<String, Vec<FieldDescriptorProto>>,
}

/// Checks that a request to the gRPC `path` contains no unknown fields at any depth.
///
/// # Errors
///
/// Returns `UNIMPLEMENTED` for an unknown field, or `INVALID_ARGUMENT` if the request is malformed.
pub(super) fn check(path: &str, request: &[u8]) -> Result<(), Status> {
    let no_descriptor = || Status::internal(format!("missing protobuf descriptor for {path}"));
    let malformed = || Status::invalid_argument("failed to decode request");

    let request_type = SCHEMA.request_types.get(path).ok_or_else(no_descriptor)?;
    let mut pending = vec![(request_type.as_str(), request)];
    while let Some((type_name, mut bytes)) = pending.pop() {
        let fields = SCHEMA.fields.get(type_name).ok_or_else(no_descriptor)?;
        while !bytes.is_empty() {
            let (number, payload) = next_field(&mut bytes).ok_or_else(malformed)?;
            let descriptor = fields
                .iter()
                .find(|field| u32::try_from(field.number()) == Ok(number));
            let Some(field) = descriptor else {
                let message = type_name.trim_start_matches('.');
                return Err(AdmissionError::UnknownField { message, number }.into());
            };

            if field.r#type() == Type::Message && !payload.is_empty() {
                pending.push((field.type_name(), payload));
            }
        }
    }
    Ok(())
}

/// Consumes a field and returns its number, along with its payload if it's length-delimited.
fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (number, wire_type) = decode_key(bytes).ok()?;
    if wire_type != WireType::LengthDelimited {
        skip_field(wire_type, number, bytes, DecodeContext::default()).ok()?;
        return Some((number, &[]));
    }

    let length = usize::try_from(decode_varint(bytes).ok()?).ok()?;
    Some((number, bytes.split_off(..length)?))
}

impl Schema {
    fn load() -> Schema {
        // The descriptors are compiled in. If they were invalid, `check` would report them missing.
        let descriptors = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap_or_default();

        let mut schema = Schema::default();
        for file in &descriptors.file {
            let package = file.package();
            schema.add_messages(&format!(".{package}"), &file.message_type);

            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{package}.{}/{}", service.name(), method.name());
                    schema
                        .request_types
                        .insert(path, method.input_type().to_owned());
                }
            }
        }
        schema
    }

    fn add_messages(&mut self, scope: &str, messages: &[DescriptorProto]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add_messages(&name, &message.nested_type);
            self.fields.insert(name, message.field.clone());
        }
    }
}
