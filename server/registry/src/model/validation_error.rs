//! The error for a value that breaks a rule.

use std::fmt;

use thiserror::Error;

/// The maximum length of the value in an error, in bytes.
const DISPLAY_BYTES_MAX: usize = 80;

/// A value that breaks a rule.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{field} {rule}, but is {value:?}")]
pub struct Invalid {
    /// The field of the request.
    pub field: String,
    /// The value of the field, shortened if it is long.
    pub value: String,
    /// The rule that the value breaks.
    pub rule: String,
}

impl Invalid {
    /// A `field` whose `value` breaks a `rule` ("must be ...").
    pub fn new(
        field: impl Into<String>,
        value: impl fmt::Display,
        rule: impl Into<String>,
    ) -> Self {
        Self {
            field: field.into(),
            value: shorten(&value.to_string()),
            rule: rule.into(),
        }
    }

    /// The same error with another field name, which can tell the position in
    /// the request.
    #[must_use]
    pub fn at(self, field: impl Into<String>) -> Self {
        Self {
            field: field.into(),
            ..self
        }
    }
}

/// Shortens a value for an error message.
fn shorten(value: &str) -> String {
    if value.len() <= DISPLAY_BYTES_MAX {
        return value.to_owned();
    }

    let mut end = DISPLAY_BYTES_MAX;
    while !value.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}... ({} bytes)", &value[..end], value.len())
}
