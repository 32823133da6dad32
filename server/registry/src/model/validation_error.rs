//! The validation error type.

use std::fmt;

use thiserror::Error;

/// Length at which values are truncated in error messages, in bytes.
const DISPLAY_BYTES_MAX: usize = 80;

/// A request field that failed validation.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{field} {rule} (got {value:?})")]
pub struct Invalid {
    /// The field's name.
    pub field: String,
    /// The invalid value, truncated if it's long.
    pub value: String,
    /// The requirement that the value violates.
    pub rule: String,
}

impl Invalid {
    /// Creates an error. `rule` follows the field name in the message, as in "must be ...".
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

    /// Replaces the field name, typically with its full path in the request.
    #[must_use]
    pub fn at(self, field: impl Into<String>) -> Self {
        Self {
            field: field.into(),
            ..self
        }
    }
}

/// Truncates a long value for display.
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
