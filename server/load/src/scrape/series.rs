//! Parses series names and labels in the Prometheus text format, version 0.0.4.

/// Label name-value pairs. Values are left escaped.
#[derive(Debug, Default)]
pub(super) struct Labels<'a>(Vec<(&'a str, &'a str)>);

/// Splits `text` into a leading metric or label name, which may be empty, and the remainder.
pub(super) fn split_name(text: &str) -> (&str, &str) {
    let end = text
        .bytes()
        .position(|byte| !(byte.is_ascii_alphanumeric() || byte == b'_' || byte == b':'));
    text.split_at(end.unwrap_or(text.len()))
}

/// Returns the byte offset of the first unescaped double quote.
fn find_closing_quote(text: &str) -> Option<usize> {
    let mut is_escaped = false;
    text.bytes().position(|byte| {
        let is_closing_quote = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_closing_quote
    })
}

impl<'a> Labels<'a> {
    /// Parses an optional leading label set, and returns it with the remaining text.
    pub(super) fn parse(text: &'a str) -> Option<(Labels<'a>, &'a str)> {
        let mut labels = Labels::default();
        let Some(mut rest) = text.trim_ascii_start().strip_prefix('{') else {
            return Some((labels, text));
        };

        loop {
            rest = rest.trim_start_matches([' ', ',']);
            if let Some(rest) = rest.strip_prefix('}') {
                return Some((labels, rest));
            }

            let (name, after_name) = split_name(rest);
            let value = after_name
                .trim_ascii_start()
                .strip_prefix('=')?
                .trim_ascii_start()
                .strip_prefix('"')?;

            let end = find_closing_quote(value)?;
            labels.0.push((name, &value[..end]));
            rest = &value[end + 1..];
        }
    }

    /// Returns the first non-empty value among the labels in `names`.
    pub(super) fn first(&self, names: &[&str]) -> Option<&'a str> {
        let find_label = |wanted: &&str| {
            self.0
                .iter()
                .find(|(name, value)| name == wanted && !value.is_empty())
        };
        names.iter().find_map(find_label).map(|(_, value)| *value)
    }
}
