//! Routing rules, which send matching requests to a specific group.
//!
//! Validation only accepts conditions that behave identically in the client crate, gRPC clients and
//! Envoy.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use crate::model::limits::RULES_MAX;
use crate::model::name::GroupName;
use crate::model::validation_error::Invalid;

const NAME_BYTES_MAX: usize = 64;
const VALUE_BYTES_MAX: usize = 256;

/// Headers that can't be matched consistently, because some clients set or strip them
/// automatically.
const RESERVED_HEADERS: [&str; 16] = [
    "connection",
    "content-length",
    "content-type",
    "cookie",
    "host",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "trimtab-bucket",
    "upgrade",
    "user-agent",
    "x-forwarded-for",
    "x-forwarded-proto",
    "x-request-id",
];
const RESERVED_PREFIXES: [&str; 2] = ["grpc-", "x-envoy-"];

// Characters that each kind of value can't contain, because they act as delimiters.
const FORBIDDEN_IN_HEADER: &str = "";
const FORBIDDEN_IN_COOKIE: &str = " \",;\\";
const FORBIDDEN_IN_PATH: &str = " ?#";

/// A route's validated rules. The first matching rule wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules(Arc<[Rule]>);

/// Routes matching requests to a group, regardless of its weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The condition that a request must match.
    pub condition: Condition,
    /// The group that receives matching requests.
    pub group: GroupName,
    /// Whether requests follow the weights, instead of failing, when the group has no ready
    /// instances.
    pub fallback: bool,
}

/// A condition on a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// Matches the named header. Repeated values are joined with commas first.
    Header(String, ValueMatch),
    /// Matches any cookie with this name.
    Cookie(String, ValueMatch),
    /// Matches paths with this prefix.
    PathPrefix(String),
}

/// A case-sensitive match on a header or cookie value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueMatch {
    /// Matches exactly this value.
    Exact(String),
    /// Matches values with this prefix.
    Prefix(String),
    /// Matches any value.
    Present,
}

// === impl Rules ===

impl Rules {
    /// Validates `rules`.
    ///
    /// # Errors
    ///
    /// Fails if there are more than [`RULES_MAX`] rules, or if a condition is invalid or
    /// duplicated.
    pub fn new(rules: Vec<Rule>) -> Result<Self, Invalid> {
        if rules.len() > RULES_MAX {
            let value = format_args!("{} rules", rules.len());
            let limit = format!("must have at most {RULES_MAX} entries");
            return Err(Invalid::new("rules", value, limit));
        }

        for (position, Rule { condition, .. }) in rules.iter().enumerate() {
            condition.check()?;
            let mut earlier = rules[..position].iter();
            if earlier.any(|rule| rule.condition == *condition) {
                let rule = "must not contain duplicate conditions";
                return Err(Invalid::new("rules", condition, rule));
            }
        }
        Ok(Self(rules.into()))
    }

    /// Returns whether any rule targets `group`.
    pub fn targets(&self, group: &GroupName) -> bool {
        self.groups().any(|name| name == group)
    }

    /// Returns each rule's target group.
    pub fn groups(&self) -> impl Iterator<Item = &GroupName> {
        self.iter().map(|rule| &rule.group)
    }

    /// Returns the rules whose target group matches `should_keep`.
    pub(crate) fn filter_groups(&self, should_keep: impl Fn(&GroupName) -> bool) -> Self {
        let kept = self.iter().filter(|rule| should_keep(&rule.group));
        Self(kept.cloned().collect())
    }

    /// Returns the rules that aren't in `other`.
    pub(crate) fn except<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Rule> {
        self.iter().filter(|rule| !other.contains(rule))
    }
}

impl Deref for Rules {
    type Target = [Rule];

    fn deref(&self) -> &[Rule] {
        &self.0
    }
}

// === impl Rule ===

/// Formats the rule as, for example, "header x-tester=alice to v42 with fallback".
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fallback = if self.fallback { " with fallback" } else { "" };
        write!(f, "{} to {}{fallback}", self.condition, self.group)
    }
}

// === impl Condition ===

impl Condition {
    fn check(&self) -> Result<(), Invalid> {
        match self {
            Self::Header(name, value) => {
                check_header_name(name)?;
                value.check("rules.header", FORBIDDEN_IN_HEADER)
            }
            Self::Cookie(name, value) => {
                check_name("rules.cookie", name)?;
                value.check("rules.cookie", FORBIDDEN_IN_COOKIE)
            }
            Self::PathPrefix(prefix) if prefix.starts_with('/') => {
                check_text("rules.path_prefix", prefix, FORBIDDEN_IN_PATH)
            }
            Self::PathPrefix(prefix) => Err(Invalid::new(
                "rules.path_prefix",
                prefix,
                "must start with /",
            )),
        }
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name, value) = match self {
            Self::Header(name, value) => ("header", name, value),
            Self::Cookie(name, value) => ("cookie", name, value),
            Self::PathPrefix(prefix) => return write!(f, "path-prefix {prefix}"),
        };
        match value {
            ValueMatch::Exact(value) => write!(f, "{kind} {name}={value}"),
            ValueMatch::Prefix(prefix) => write!(f, "{kind} {name}={prefix}*"),
            ValueMatch::Present => write!(f, "{kind} {name}"),
        }
    }
}

// === impl ValueMatch ===

impl ValueMatch {
    fn check(&self, field: &str, forbidden: &str) -> Result<(), Invalid> {
        match self {
            Self::Exact(text) | Self::Prefix(text) => check_text(field, text, forbidden),
            Self::Present => Ok(()),
        }
    }
}

fn check_name(field: &str, name: &str) -> Result<(), Invalid> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    let rule =
        format!("must have a name of 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' or '-'");
    Err(Invalid::new(field, name, rule))
}

fn check_header_name(name: &str) -> Result<(), Invalid> {
    check_name("rules.header", name)?;

    let is_reserved = RESERVED_HEADERS.contains(&name)
        || RESERVED_PREFIXES
            .iter()
            .any(|start| name.starts_with(start))
        || name.ends_with("-bin");

    let rule = if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        "must have a lowercase name"
    } else if is_reserved {
        "must not be a reserved header (see docs/reference/rules.md)"
    } else {
        return Ok(());
    };
    Err(Invalid::new("rules.header", name, rule))
}

/// Validates a value or path prefix, which must not contain any character in `forbidden`.
fn check_text(field: &str, text: &str, forbidden: &str) -> Result<(), Invalid> {
    let is_printable = text.bytes().all(|byte| (b' '..=b'~').contains(&byte));

    let rule = if !is_printable || !(1..=VALUE_BYTES_MAX).contains(&text.len()) {
        format!("must have a value of 1 to {VALUE_BYTES_MAX} printable ASCII characters")
    } else if let Some(character) = text.chars().find(|c| forbidden.contains(*c)) {
        format!("must not contain {character:?}")
    } else if text.trim() != text {
        "must not have leading or trailing spaces".to_owned()
    } else if text.ends_with('*') {
        // In rule syntax, a trailing `*` denotes a prefix match.
        "must not end with '*'".to_owned()
    } else {
        return Ok(());
    };
    Err(Invalid::new(field, text, rule))
}
