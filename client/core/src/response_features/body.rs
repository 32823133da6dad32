//! Extracts features from the start of a response body. Works on a copy, so the response is never
//! held back.

use bytes::Buf;
use http::HeaderMap;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use super::{FIELD_PREFIX, Features, UTF_8, head, identifier};

/// Maximum number of body bytes to inspect.
const BYTES_MAX: usize = 8 << 10;

/// Maximum length of a truncated UTF-8 sequence.
const PARTIAL_CHAR_BYTES_MAX: usize = 3;

/// Collects a response's features as its body streams through.
#[derive(Debug)]
pub struct Reader {
    features: Features,
    /// How to parse the body, or `None` to ignore it.
    format: Option<Format>,
    /// The start of the body, up to [`BYTES_MAX`] bytes.
    prefix: Vec<u8>,
    /// Whether the body has more bytes than `prefix`.
    is_truncated: bool,
    has_ended: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Format {
    Json,
    OtherText,
    Grpc,
}

impl Reader {
    /// Creates a reader from the response headers. The body is ignored unless `reads_body` is set.
    pub fn new(headers: &HeaderMap, reads_body: bool) -> Reader {
        let media_type = head::media_type(headers);
        let format = match (&*media_type, head::family(&media_type)) {
            ("application/grpc" | "application/grpc+proto", _) => Some(Format::Grpc),
            ("text/event-stream", _) | (_, None | Some("image" | "video" | "audio" | "font")) => {
                None
            }
            (_, Some("json")) => Some(Format::Json),
            _ => Some(Format::OtherText),
        };

        let features = head::features(headers);
        let is_read = reads_body && !features.is_compressed;
        Reader {
            format: if is_read { format } else { None },
            features,
            prefix: Vec::new(),
            is_truncated: false,
            has_ended: false,
        }
    }

    /// Appends a chunk of the body.
    pub fn add(&mut self, data: &impl Buf) {
        if self.format.is_some() && !self.is_truncated {
            let length = data.chunk().len().min(BYTES_MAX - self.prefix.len());
            self.prefix.extend_from_slice(&data.chunk()[..length]);
            self.is_truncated = length < data.remaining();
        }
    }

    /// Records that the body was read to completion.
    pub fn end(&mut self) {
        self.has_ended = true;
    }

    /// Returns the features found so far.
    pub fn features(&self) -> Features {
        let is_complete = self.has_ended && !self.is_truncated;
        let mut features = self.features.clone();
        features.was_read = self.format.is_some();

        match self.format {
            None => {}
            Some(Format::Grpc) => add_field_numbers(&mut features, &self.prefix, is_complete),
            Some(Format::OtherText) => add_encoding(&mut features, &self.prefix, is_complete),
            Some(Format::Json) => {
                add_encoding(&mut features, &self.prefix, is_complete);
                add_keys(&mut features, &self.prefix);

                // GraphQL and JSON:API return errors in a list. Don't count errors as list items,
                // or a healthy release that stops returning errors would appear to be missing data.
                let has_errors = features.names.iter().any(|name| name == "field errors");
                features.has_items = has_items(&self.prefix) && !has_errors;
                features.knows_fields = is_complete;
            }
        }

        features
    }
}

/// Adds the `utf-8` feature if `body` is valid UTF-8.
fn add_encoding(features: &mut Features, body: &[u8], is_complete: bool) {
    let invalid_bytes = match str::from_utf8(body) {
        Ok(_) => 0,
        Err(error) => body.len() - error.valid_up_to(),
    };

    // Truncation can split a character, which shouldn't count as invalid UTF-8.
    let invalid_bytes_max = if is_complete {
        0
    } else {
        PARTIAL_CHAR_BYTES_MAX
    };
    if invalid_bytes <= invalid_bytes_max {
        features.add(UTF_8.to_owned());
    }
}

/// Adds a feature for each `"name":` at any depth.
///
/// Quotes inside JSON strings are escaped, so string contents never match. This avoids the need for
/// a parser and tolerates truncated or invalid JSON.
fn add_keys(features: &mut Features, json: &[u8]) {
    let parts = || json.split(|byte| *byte == b'"');
    for (quoted, after) in parts().skip(1).zip(parts().skip(2)) {
        if after.trim_ascii_start().starts_with(b":")
            && let Some(name) = identifier(quoted)
        {
            features.add(format!("{FIELD_PREFIX}{name}"));
        }
    }
}

/// Looks for `[{`, ignoring whitespace.
fn has_items(json: &[u8]) -> bool {
    let mut arrays = json.split(|byte| *byte == b'[').skip(1);
    arrays.any(|array| array.trim_ascii_start().starts_with(b"{"))
}

/// Adds a feature for each top-level field in the first message. Protobuf omits empty fields.
fn add_field_numbers(features: &mut Features, body: &[u8], is_complete: bool) {
    // A gRPC frame starts with a compression flag and a four-byte message length.
    let Some((&[0, a, b, c, d], rest)) = body.split_first_chunk() else {
        features.knows_fields = is_complete && body.is_empty();
        return;
    };

    let full_message = rest.get(..u32::from_be_bytes([a, b, c, d]) as usize);
    let mut message = full_message.unwrap_or(rest);
    while !message.is_empty() {
        let Ok((number, wire_type)) = decode_key(&mut message) else {
            return;
        };
        features.add(format!("{FIELD_PREFIX}{number}"));
        if skip_field(wire_type, number, &mut message, DecodeContext::default()).is_err() {
            return;
        }
    }

    features.knows_fields = full_message.is_some();
}
