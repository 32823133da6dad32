//! Matches requests against a route's rules. See `tests/vectors/rules.json` for examples.

use std::cell::LazyCell;
use std::sync::Arc;

use http::header::{COOKIE, HeaderMap, HeaderName, HeaderValue};
use http::request;
use trimtab_proto::v1 as wire;
use wire::named_value::Value;

/// A route's rules, in evaluation order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Rules(Vec<Rule>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rule {
    condition: Condition,
    pub(crate) group: Arc<str>,
    /// Whether matching requests fall back to weighted routing when the group is unreachable.
    pub(crate) fallback: bool,
    /// The rule in CLI syntax.
    pub(crate) text: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Condition {
    Header(HeaderName, Value),
    Cookie(String, Value),
    PathPrefix(String),
}

// === impl Rules ===

impl Rules {
    /// Converts rules from the wire format, skipping any whose condition this version doesn't
    /// recognize.
    pub(crate) fn from_wire(rules: &[wire::Rule]) -> Self {
        let supported_rules = rules.iter().filter_map(|rule| {
            Some(Rule {
                condition: Condition::from_wire(rule.condition.clone()?)?,
                group: rule.group.as_str().into(),
                fallback: rule.fallback,
                text: rule.to_string(),
            })
        });
        Self(supported_rules.collect())
    }

    /// Returns `true` if any rule routes to `group`.
    pub(crate) fn targets(&self, group: &str) -> bool {
        self.0.iter().any(|rule| *rule.group == *group)
    }

    /// Returns the first rule that matches `request`.
    pub(crate) fn find(&self, request: &request::Parts) -> Option<&Rule> {
        // Cookie headers can be long, so parse them at most once.
        let by_cookie = LazyCell::new(|| self.first_by_cookie(&request.headers));
        let mut rules = self.0.iter().enumerate();
        let first_match = rules.find(|(position, rule)| match &rule.condition {
            Condition::Header(name, value) => header_matches(&request.headers, name, value),
            Condition::Cookie(..) => *by_cookie == Some(*position),
            Condition::PathPrefix(prefix) => request.uri.path().starts_with(prefix.as_str()),
        });
        first_match.map(|(_, rule)| rule)
    }

    /// Returns the index of the first cookie rule that matches.
    fn first_by_cookie(&self, headers: &HeaderMap) -> Option<usize> {
        let lines = headers.get_all(COOKIE).into_iter();
        // xDS clients join multiple cookie headers with commas, so treat commas as separators too.
        let cookies = lines.flat_map(|line| line.as_bytes().split(|byte| b";,".contains(byte)));

        let positions = cookies.filter_map(|cookie| {
            let cookie = cookie.trim_ascii();
            let equals = cookie.iter().position(|byte| *byte == b'=')?;
            let name = &cookie[..equals];
            let value = &cookie[equals + 1..];
            self.0.iter().position(|rule| match &rule.condition {
                Condition::Cookie(expected_name, expected) => {
                    expected_name.as_bytes() == name && value_matches(expected, value)
                }
                Condition::Header(..) | Condition::PathPrefix(_) => false,
            })
        });
        positions.min()
    }
}

// === impl Condition ===

impl Condition {
    fn from_wire(condition: wire::rule::Condition) -> Option<Self> {
        Some(match condition {
            wire::rule::Condition::Header(header) => {
                Self::Header(header.name.parse().ok()?, header.value?)
            }
            wire::rule::Condition::Cookie(cookie) => Self::Cookie(cookie.name, cookie.value?),
            wire::rule::Condition::PathPrefix(prefix) => Self::PathPrefix(prefix),
        })
    }
}

/// Matches a header, joining repeated values with commas as gRPC and Envoy do.
fn header_matches(headers: &HeaderMap, name: &HeaderName, expected: &Value) -> bool {
    let values = headers.get_all(name);
    let mut lines = values.iter().map(HeaderValue::as_bytes);
    match (lines.next(), lines.next()) {
        (None, _) => false,
        (Some(only), None) => value_matches(expected, only),
        (Some(_), Some(_)) => {
            let all: Vec<&[u8]> = values.iter().map(HeaderValue::as_bytes).collect();
            value_matches(expected, &all.join(&b','))
        }
    }
}

fn value_matches(expected: &Value, value: &[u8]) -> bool {
    match expected {
        Value::Exact(text) => value == text.as_bytes(),
        Value::Prefix(text) => value.starts_with(text.as_bytes()),
        Value::Present(_) => true,
    }
}
