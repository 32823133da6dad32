//! The traits of responses: small facts about their form, by which a rollout finds a wrong response
//! that has the status 200. A trait has a name, and never a value.
//!
//! A caller learns which traits the control's responses to a method nearly always have. For a
//! sample of the responses of both releases, it reports which of those traits they lack.
//!
//! Envoy has the same rules in `server/src/adapters/xds/request_stats/response_features.lua`, and
//! `tests/vectors/response_features.json` has examples for both.

mod body;
mod head;
mod sampler;

pub use self::body::Reader;
pub use self::sampler::{Comparison, Sampler};

/// A longer name is probably data, and so is a name with more digits.
const NAME_BYTES_MAX: usize = 40;
const DIGITS_MAX: usize = 2;

const FIELD: &str = "field ";
const UTF_8: &str = "utf-8";

/// The traits of one response.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Features {
    /// Such as `header etag`, `cookie session path`, `type json`, `field price` or `utf-8`.
    pub names: Vec<String>,
    /// Whether `names` has all its fields. That is not known if the body is compressed or long.
    pub knows_fields: bool,
    /// Whether the body contains a JSON array of objects with at least one item, and no `errors`.
    pub has_items: bool,
    /// Whether at least the start of the body was read.
    pub was_read: bool,
    /// Whether the headers say that the body is compressed.
    pub is_compressed: bool,
}

impl Features {
    fn add(&mut self, name: String) {
        if !self.names.contains(&name) {
            self.names.push(name);
        }
    }

    /// Whether the response is known not to have this trait.
    fn lacks(&self, name: &str) -> bool {
        let is_known = match name {
            UTF_8 => self.was_read,
            _ => self.knows_fields || !name.starts_with(FIELD),
        };
        is_known && !self.names.iter().any(|present| present == name)
    }
}

fn is_body_feature(name: &str) -> bool {
    name == UTF_8 || name.starts_with(FIELD)
}

fn is_name_byte(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || b"._-".contains(byte)
}

/// The name as a text, if it looks like an identifier in a program.
fn identifier(name: &[u8]) -> Option<&str> {
    let first = *name.first()?;
    let is_identifier = name.len() <= NAME_BYTES_MAX
        && (first.is_ascii_alphabetic() || first == b'_')
        && name.iter().all(is_name_byte)
        && name.iter().filter(|byte| byte.is_ascii_digit()).count() <= DIGITS_MAX;
    if !is_identifier {
        return None;
    }
    str::from_utf8(name).ok()
}
