//! The name and the labels of a series, in Prometheus's text format 0.0.4.

use trimtab_proto::v1::{CounterDirection, CounterRule};
use trimtab_registry::printable::is_printable;
use trimtab_registry::rejection::Invalid;

const SELECTORS_MAX: usize = 8;
const SELECTOR_BYTES_MAX: usize = 256;

/// Names and values. The values keep their escapes.
#[derive(Debug, Default)]
pub(super) struct Labels<'a>(Vec<(&'a str, &'a str)>);

/// Selects the series of one name that have some labels, and says which change is bad:
/// `must-not-rise=orders_total{result="declined"}`.
#[derive(Clone, Debug)]
pub struct Selector {
    /// The name and the labels, as they were written.
    pub series: String,
    /// Whether fewer are worse, as for paid orders. Otherwise more are worse.
    pub must_not_fall: bool,
    pub(super) name: String,
    labels: Vec<(String, String)>,
}

/// Splits a text after the name of a metric or a label. The name may be empty.
pub(super) fn split_name(text: &str) -> (&str, &str) {
    let end = text
        .bytes()
        .position(|byte| !(byte.is_ascii_alphanumeric() || byte == b'_' || byte == b':'));
    text.split_at(end.unwrap_or(text.len()))
}

impl<'a> Labels<'a> {
    /// Reads the labels at the start of a text, if it has any. Also returns the rest.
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

            let (name, quoted) = split_name(rest);
            let value = quoted
                .trim_ascii_start()
                .strip_prefix('=')?
                .trim_ascii_start()
                .strip_prefix('"')?;

            let mut is_escaped = false;
            let end = value.bytes().position(|byte| {
                let is_closing_quote = byte == b'"' && !is_escaped;
                is_escaped = byte == b'\\' && !is_escaped;
                is_closing_quote
            })?;
            labels.0.push((name, &value[..end]));
            rest = &value[end + 1..];
        }
    }

    /// The value of the first of these labels that is not empty.
    pub(super) fn first(&self, names: &[&str]) -> Option<&'a str> {
        let get = |wanted: &&str| {
            self.0
                .iter()
                .find(|(name, value)| name == wanted && !value.is_empty())
        };
        names.iter().find_map(get).map(|(_, value)| *value)
    }
}

impl Selector {
    /// Reads the counters of a plan.
    ///
    /// # Errors
    /// More than 8, or one is not valid or has more than 256 bytes.
    pub fn parse_all(texts: &[String]) -> Result<Vec<Selector>, Invalid> {
        if texts.len() > SELECTORS_MAX {
            return Err(Invalid::new("counters", texts.len(), "must be at most 8"));
        }

        let rule = "must be must-not-rise= or must-not-fall=, and then NAME or \
                    NAME{LABEL=\"VALUE\",...}, in at most 256 bytes";
        texts
            .iter()
            .map(|text| Selector::parse(text).ok_or_else(|| Invalid::new("counter", text, rule)))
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
