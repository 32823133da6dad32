//! Builds route matchers, using only the forms that all xDS clients support.

use std::ops::Range;

use trimtab_proto::xds::v1::header_matcher::HeaderMatchSpecifier;
use trimtab_proto::xds::v1::route_match::PathSpecifier;
use trimtab_proto::xds::v1::{GoogleRe2, HeaderMatcher, Int64Range, RegexMatcher, RouteMatch};
use trimtab_registry::rule::{Condition, ValueMatch};

pub(super) const BUCKET_HEADER: &str = "trimtab-bucket";

/// Maximum RE2 program size, enough for the longest cookie rule. Envoy's default of 100 would cause
/// it to reject the route.
const PROGRAM_SIZE_MAX: u32 = 4_096;

pub(super) fn any_request() -> RouteMatch {
    path_prefix("")
}

pub(super) fn buckets(range: &Range<u32>) -> RouteMatch {
    let range = Int64Range {
        start: range.start.into(),
        end: range.end.into(),
    };
    header(BUCKET_HEADER, HeaderMatchSpecifier::RangeMatch(range))
}

pub(super) fn condition(condition: &Condition) -> RouteMatch {
    match condition {
        Condition::Header(name, value) => {
            let value = match value {
                ValueMatch::Exact(text) => HeaderMatchSpecifier::ExactMatch(text.clone()),
                ValueMatch::Prefix(text) => HeaderMatchSpecifier::PrefixMatch(text.clone()),
                ValueMatch::Present => HeaderMatchSpecifier::PresentMatch(true),
            };
            header(name, value)
        }
        Condition::Cookie(name, value) => {
            let regex = RegexMatcher {
                google_re2: Some(GoogleRe2 {
                    max_program_size: Some(PROGRAM_SIZE_MAX),
                }),
                regex: cookie_pattern(name, value),
            };
            header("cookie", HeaderMatchSpecifier::SafeRegexMatch(regex))
        }
        Condition::PathPrefix(prefix) => path_prefix(prefix),
    }
}

pub(super) fn header(name: &str, value: HeaderMatchSpecifier) -> RouteMatch {
    RouteMatch {
        headers: vec![HeaderMatcher {
            name: name.to_owned(),
            header_match_specifier: Some(value),
        }],
        ..any_request()
    }
}

fn path_prefix(prefix: &str) -> RouteMatch {
    RouteMatch {
        path_specifier: Some(PathSpecifier::Prefix(prefix.to_owned())),
        case_sensitive: (!prefix.is_empty()).then_some(true),
        headers: Vec::new(),
    }
}

/// Builds a regex that finds a cookie anywhere in the `Cookie` header.
///
/// Commas also count as separators, because clients use them to join repeated headers.
fn cookie_pattern(name: &str, value: &ValueMatch) -> String {
    let rest = match value {
        ValueMatch::Exact(text) => format!(r"{}[ \t]*(?:[;,].*)?", escape_regex(text)),
        ValueMatch::Prefix(text) => format!("{}.*", escape_regex(text)),
        ValueMatch::Present => ".*".to_owned(),
    };
    format!(r"(?:.*[;,])?[ \t]*{}={rest}", escape_regex(name))
}

fn escape_regex(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if r"\.+*?()|[]{}^$".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}
