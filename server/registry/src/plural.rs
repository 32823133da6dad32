//! Numbers with their nouns, for messages.

use std::fmt::Display;

/// Writes a number and a noun whose plural ends in "s", such as "1 call" or "2 calls".
///
/// The number is compared as it is shown, so it may be rounded or formatted already.
pub fn pluralize(number: impl Display, noun: &str) -> String {
    let number = number.to_string();
    let suffix = if number == "1" { "" } else { "s" };
    format!("{number} {noun}{suffix}")
}
