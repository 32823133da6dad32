//! Metadata that an instance registers for its callers.

use std::collections::BTreeMap;
use std::{fmt, iter};

use arcstr::ArcStr;

use crate::model::printable::is_printable;
use crate::model::validation_error::Invalid;

/// The maximum number of key-value pairs.
pub const METADATA_PAIRS_MAX: usize = 32;
/// The maximum length of a key, in bytes.
pub const METADATA_KEY_BYTES_MAX: usize = 64;
/// The maximum length of a value, in bytes.
pub const METADATA_VALUE_BYTES_MAX: usize = 512;
/// The maximum length of all keys and values together, in bytes.
pub const METADATA_BYTES_MAX: usize = 4_096;

/// The key by which an instance says which version of HTTP it speaks.
const PROTOCOL_KEY: &str = "trimtab.protocol";

/// Ends each key and each value. Keys and values are printable, so they cannot contain it.
const TERMINATOR: char = '\0';

/// The version of HTTP that an instance speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// HTTP/1.1: the value `http1`.
    Http1,
    /// HTTP/2, also for gRPC: the value `http2`.
    Http2,
}

/// Key-value pairs for the callers of an instance, sorted by key. Cheap to clone.
///
/// All pairs are in one string. A map would take several times the memory.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Metadata(ArcStr);

// === impl Protocol ===

impl Protocol {
    /// The protocol with this name.
    pub fn parse(name: &str) -> Option<Self> {
        [Self::Http1, Self::Http2]
            .into_iter()
            .find(|protocol| protocol.as_str() == name)
    }

    /// The name of the protocol in metadata.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http1 => "http1",
            Self::Http2 => "http2",
        }
    }
}

// === impl Metadata ===

impl Metadata {
    /// Checks sizes, counts and characters.
    ///
    /// # Errors
    /// More than 32 pairs, a key that is empty or longer than 64 bytes, a value
    /// longer than 512 bytes, more than 4 KiB in all, a character that is not printable, or a
    /// value of `trimtab.protocol` that is no [`Protocol`].
    pub fn new(pairs: BTreeMap<String, String>) -> Result<Self, Invalid> {
        check(&pairs)?;
        let pairs = pairs.iter().map(|(key, value)| (&**key, &**value));
        Ok(Self::from_sorted(pairs))
    }

    fn from_sorted<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut text = String::new();
        for part in pairs.into_iter().flat_map(<[&str; 2]>::from) {
            text.push_str(part);
            text.push(TERMINATOR);
        }
        Self(text.into())
    }

    /// The pairs, in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        let mut parts = self.0.split_terminator(TERMINATOR);
        iter::from_fn(move || Some((parts.next()?, parts.next()?)))
    }

    /// The pairs of `self` and of `other`. No key may be in both.
    pub(crate) fn union(&self, other: &Self) -> Self {
        if other.is_empty() {
            return self.clone();
        }

        let mut pairs: Vec<_> = self.iter().chain(other.iter()).collect();
        pairs.sort_unstable();
        Self::from_sorted(pairs)
    }

    /// The pairs that `other` has too.
    pub(crate) fn intersection(&self, other: &Self) -> Self {
        let others: Vec<_> = other.iter().collect();
        Self::from_sorted(self.iter().filter(|pair| others.contains(pair)))
    }

    /// The pairs that `subset` does not have. `None` if `subset` has a pair that is not in `self`.
    pub(crate) fn without(&self, subset: &Self) -> Option<Self> {
        let mut removed = subset.iter().peekable();

        // Both are sorted, so one pass finds all pairs of `subset`.
        let rest = Self::from_sorted(
            self.iter()
                .filter(|pair| removed.next_if_eq(pair).is_none()),
        );
        removed.next().is_none().then_some(rest)
    }

    /// The value of a key.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.iter()
            .find_map(|(other, value)| (other == key).then_some(value))
    }

    /// The value of the key `trimtab.protocol`.
    pub fn protocol(&self) -> Option<Protocol> {
        Protocol::parse(self.get(PROTOCOL_KEY)?)
    }

    /// The length of all keys and values together.
    pub fn bytes(&self) -> usize {
        self.0.len() - self.0.matches(TERMINATOR).count()
    }

    /// Whether there are no pairs.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for Metadata {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

fn check(pairs: &BTreeMap<String, String>) -> Result<(), Invalid> {
    let invalid = |value: &dyn fmt::Display, rule| Err(Invalid::new("metadata", value, rule));

    let count = pairs.len();
    if count > METADATA_PAIRS_MAX {
        let value = format!("{count} pairs");
        return invalid(&value, "must have at most 32 pairs");
    }

    for (key, value) in pairs {
        if key.is_empty() || key.len() > METADATA_KEY_BYTES_MAX {
            return invalid(&key, "must have keys of 1 to 64 bytes");
        }
        if !key.chars().chain(value.chars()).all(is_printable) {
            return invalid(&key.escape_debug(), "must have printable characters only");
        }
        if value.len() > METADATA_VALUE_BYTES_MAX {
            let value = format!("{key}: {} bytes", value.len());
            return invalid(&value, "must have values of at most 512 bytes");
        }
        if key == PROTOCOL_KEY && Protocol::parse(value).is_none() {
            let pair = format!("{key}={value}");
            return invalid(&pair, "must have the value http1 or http2");
        }
    }

    let total: usize = pairs
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    if total > METADATA_BYTES_MAX {
        let value = format!("{total} bytes");
        return invalid(&value, "must have at most 4,096 bytes in total");
    }
    Ok(())
}
