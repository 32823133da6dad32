//! Parses series names and labels in the Prometheus text format, version 0.0.4.

use trimtab_proto::v1::{CounterDirection, CounterRule};
use trimtab_registry::printable::is_printable;
use trimtab_registry::rejection::Invalid;

const SELECTORS_MAX: usize = 8;
const SELECTOR_BYTES_MAX: usize = 256;

/// Label name-value pairs. Values are left escaped.
#[derive(Debug, Default)]
pub(super) struct Labels<'a>(Vec<(&'a str, &'a str)>);

/// A parsed `--counter`, such as `must-not-rise=orders_total{result="declined"}`.
#[derive(Clone, Debug)]
pub struct Selector {
    /// The metric name and labels, as written.
    pub series: String,
    /// Whether a regression is a decrease, as with paid orders, rather than an increase.
    pub must_not_fall: bool,
    pub(super) name: String,
    labels: Vec<(String, String)>,
}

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

impl Selector {
    /// Parses a plan's counters.
    ///
    /// # Errors
    ///
    /// Returns an error if there are more than 8, or if one is malformed or exceeds 256 bytes.
    pub fn parse_all(texts: &[String]) -> Result<Vec<Selector>, Invalid> {
        if texts.len() > SELECTORS_MAX {
            return Err(Invalid::new(
                "counters",
                texts.len(),
                "must have at most 8 entries",
            ));
        }

        let requirement = "must be must-not-rise= or must-not-fall= followed by NAME or \
             NAME{LABEL=\"VALUE\",...}, up to 256 bytes in total";
        texts
            .iter()
            .map(|text| {
                Selector::parse(text).ok_or_else(|| Invalid::new("counter", text, requirement))
            })
            .collect()
    }

    fn parse(text: &str) -> Option<Selector> {
        let rule: CounterRule = text.parse().ok()?;
        let series = rule.selector.as_str();
        if text.len() > SELECTOR_BYTES_MAX {
            return None;
        }

        let (name, rest) = split_name(series);
        let (Labels(labels), rest) = Labels::parse(rest)?;
        if name.is_empty() || !rest.is_empty() || !text.chars().all(is_printable) {
            return None;
        }

        Some(Selector {
            series: series.to_owned(),
            must_not_fall: rule.direction() == CounterDirection::MustNotFall,
            name: name.to_owned(),
            labels: labels
                .into_iter()
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect(),
        })
    }

    pub(super) fn matches(&self, labels: &Labels<'_>) -> bool {
        self.labels
            .iter()
            .all(|(name, value)| labels.first(&[name]).unwrap_or("") == value)
    }
}
