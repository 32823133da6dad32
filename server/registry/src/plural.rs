//! Formats counts for messages.

use std::fmt::Display;

/// Formats a count with a regular noun, as in "1 request" or "2 requests".
///
/// The singular is used when `number` displays as `1`, so it can be rounded or preformatted.
pub fn pluralize(number: impl Display, noun: &str) -> String {
    let number = number.to_string();
    let suffix = if number == "1" { "" } else { "s" };
    format!("{number} {noun}{suffix}")
}

/// Formats an integer with thousands separators, such as "1,204".
pub fn format_count(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::with_capacity(digits.len() * 4 / 3);
    for (position, digit) in digits.chars().enumerate() {
        if position > 0 && (digits.len() - position).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_have_commas() {
        let shown = [0, 999, 1_000, 1_204, 1_234_567].map(format_count);
        assert_eq!(shown, ["0", "999", "1,000", "1,204", "1,234,567"]);
    }
}
