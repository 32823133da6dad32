//! Rules: conditions on a request that send it to one group, and their validation.
//!
//! A condition is valid only if the client crate, gRPC clients and Envoy can match it alike.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use crate::model::limits::RULES_MAX;
use crate::model::name::GroupName;
use crate::model::validation_error::Invalid;

const NAME_BYTES_MAX: usize = 64;
const VALUE_BYTES_MAX: usize = 256;

/// Headers that some clients set or remove by themselves. A rule would not match alike in all.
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

/// The valid rules of a route, in order. The first rule that matches a call decides.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules(Arc<[Rule]>);

/// Sends the calls that match a condition to one group, whatever its weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The condition that selects the calls to which the rule applies.
    pub condition: Condition,
    /// The group that gets these calls.
    pub group: GroupName,
    /// Whether the calls follow the weights while the group has no ready instance. Otherwise they
    /// fail.
    pub fallback: bool,
}

/// A condition on a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The header of this name matches. The values of a repeated header are joined with commas.
    Header(String, ValueMatch),
    /// Any cookie of this name matches.
    Cookie(String, ValueMatch),
    /// The path starts with this text.
    PathPrefix(String),
}

/// A condition on the value of a header or a cookie. It is case-sensitive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueMatch {
    /// The value is this text.
    Exact(String),
    /// The value starts with this text.
    Prefix(String),
    /// Any value.
    Present,
}

// === impl Rules ===

impl Rules {
    /// Checks the rules.
    ///
    /// # Errors
    /// More than [`RULES_MAX`] rules, an invalid condition, or one condition in two rules.
    pub fn new(rules: Vec<Rule>) -> Result<Self, Invalid> {
        if rules.len() > RULES_MAX {
            let value = format_args!("{} rules", rules.len());
            let limit = format!("must be at most {RULES_MAX}");
            return Err(Invalid::new("rules", value, limit));
        }

        for (position, Rule { condition, .. }) in rules.iter().enumerate() {
            condition.check()?;
            let mut earlier = rules[..position].iter();
            if earlier.any(|rule| rule.condition == *condition) {
                let rule = "must have each condition once";
                return Err(Invalid::new("rules", condition, rule));
            }
        }
        Ok(Self(rules.into()))
    }

    /// Whether a rule sends calls to this group.
    pub fn targets(&self, group: &GroupName) -> bool {
        self.groups().any(|name| name == group)
    }

    /// The group of each rule.
    pub fn groups(&self) -> impl Iterator<Item = &GroupName> {
        self.iter().map(|rule| &rule.group)
    }

    /// These rules without those to the groups for which `should_keep` is false.
    pub(crate) fn keep(&self, should_keep: impl Fn(&GroupName) -> bool) -> Self {
        let kept = self.iter().filter(|rule| should_keep(&rule.group));
        Self(kept.cloned().collect())
    }

    /// The rules that are not in `other`.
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

/// Writes a text such as "header x-tester=alice to v42 with fallback".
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
                value.check("rules.header", "")
            }
            Self::Cookie(name, value) => {
                check_name("rules.cookie", name)?;
                value.check("rules.cookie", " \",;\\")
            }
            Self::PathPrefix(prefix) if prefix.starts_with('/') => {
                check_text("rules.path_prefix", prefix, " ?#")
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
        "must have a name in lower case"
    } else if is_reserved {
        "must be a header that all clients can match (docs/reference/rules.md lists the others)"
    } else {
        return Ok(());
    };
    Err(Invalid::new("rules.header", name, rule))
}

/// Checks a value or a path prefix. `forbidden` has the characters that it must not contain.
fn check_text(field: &str, text: &str, forbidden: &str) -> Result<(), Invalid> {
    let is_printable = text.bytes().all(|byte| (b' '..=b'~').contains(&byte));

    let rule = if !is_printable || !(1..=VALUE_BYTES_MAX).contains(&text.len()) {
        format!("must have a value of 1 to {VALUE_BYTES_MAX} printable ASCII characters")
    } else if let Some(found) = text.chars().find(|found| forbidden.contains(*found)) {
        format!("must have a value without {found:?}")
    } else if text.trim() != text {
        "must have a value without a space at either end".to_owned()
    } else if text.ends_with('*') {
        // In the text of a rule, a final '*' marks a prefix.
        "must have a value that does not end with '*'".to_owned()
    } else {
        return Ok(());
    };
    Err(Invalid::new(field, text, rule))
}
