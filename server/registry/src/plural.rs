//! Pluralization for messages.

use std::fmt::Display;

/// Formats a count with a regular noun, as in "1 request" or "2 requests".
///
/// The singular is used when `number` displays as `1`, so it can be rounded or preformatted.
pub fn pluralize(number: impl Display, noun: &str) -> String {
    let number = number.to_string();
    let suffix = if number == "1" { "" } else { "s" };
    format!("{number} {noun}{suffix}")
}
