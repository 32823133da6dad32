//! Formats and parses rules in the syntax of the `trimtab rules` flags.

use std::fmt;

use crate::v1::named_value::Value;
use crate::v1::rule::Condition;
use crate::v1::{NamedValue, Rule};

/// Formats a rule like `header x-tester=alice to v42 with fallback`.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.condition {
            Some(condition) => write!(f, "{condition}")?,
            None => f.write_str("unknown condition")?,
        }
        let fallback = if self.fallback { " with fallback" } else { "" };
        write!(f, " to {}{fallback}", self.group)
    }
}

/// Formats a condition like `header x-tester=alice`, `cookie beta` or `path-prefix /beta/`.
impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(header) => write!(f, "header {header}"),
            Self::Cookie(cookie) => write!(f, "cookie {cookie}"),
            Self::PathPrefix(prefix) => write!(f, "path-prefix {prefix}"),
        }
    }
}

/// Formats as `NAME=VALUE`, `NAME=PREFIX*` or `NAME`.
impl fmt::Display for NamedValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            Some(Value::Exact(value)) => write!(f, "{}={value}", self.name),
            Some(Value::Prefix(prefix)) => write!(f, "{}={prefix}*", self.name),
            Some(Value::Present(_)) | None => f.write_str(&self.name),
        }
    }
}

/// Parses `NAME=VALUE`, `NAME=PREFIX*` or `NAME`, leaving validation to the registry.
impl From<&str> for NamedValue {
    fn from(text: &str) -> Self {
        let (name, value) = match text.split_once('=') {
            None => (text, Value::Present(true)),
            Some((name, value)) => match value.strip_suffix('*') {
                Some("") => (name, Value::Present(true)),
                Some(prefix) => (name, Value::Prefix(prefix.to_owned())),
                None => (name, Value::Exact(value.to_owned())),
            },
        };
        Self {
            name: name.to_owned(),
            value: Some(value),
        }
    }
}

impl Rule {
    /// Creates a rule without a fallback.
    pub fn new(condition: Condition, group: impl Into<String>) -> Self {
        Self {
            condition: Some(condition),
            group: group.into(),
            fallback: false,
        }
    }
}
