//! Key-value metadata that instances publish to callers.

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
/// Maximum combined length of all keys and values, in bytes.
pub const METADATA_BYTES_MAX: usize = 4_096;

/// The key that marks an instance as registered by a sidecar, which can't see the server restart.
pub const SIDECAR_KEY: &str = "trimtab.sidecar";

/// The key that declares an instance's HTTP version.
const PROTOCOL_KEY: &str = "trimtab.protocol";

/// Terminates each key and value. Keys and values must be printable, so they never contain this
/// character.
const TERMINATOR: char = '\0';

/// The HTTP version that an instance serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// HTTP/1.1, declared as `http1`.
    Http1,
    /// HTTP/2 (including gRPC), declared as `http2`.
    Http2,
}

/// An instance's key-value metadata, sorted by key. Cheap to clone.
///
/// The pairs are packed into a single string, because a map would use several times as much memory.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Metadata(ArcStr);

// === impl Protocol ===

impl Protocol {
    /// Parses `http1` or `http2`.
    pub fn parse(name: &str) -> Option<Self> {
        [Self::Http1, Self::Http2]
            .into_iter()
            .find(|protocol| protocol.as_str() == name)
    }

    /// Returns the metadata value for this protocol.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http1 => "http1",
            Self::Http2 => "http2",
        }
    }
}

// === impl Metadata ===

impl Metadata {
    /// Validates and packs `pairs`.
    ///
    /// # Errors
    ///
    /// Fails if there are more than 32 pairs or 4 KiB in total, a key isn't 1 to 64 bytes long, a
    /// value exceeds 512 bytes, a character is unprintable, or `trimtab.protocol` isn't a valid
    /// [`Protocol`].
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

    /// Iterates over the pairs in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        let mut parts = self.0.split_terminator(TERMINATOR);
        iter::from_fn(move || Some((parts.next()?, parts.next()?)))
    }

    /// Merges two sets of pairs, whose keys must be disjoint.
    pub(crate) fn union(&self, other: &Self) -> Self {
        if other.is_empty() {
            return self.clone();
        }

        let mut pairs: Vec<_> = self.iter().chain(other.iter()).collect();
        pairs.sort_unstable();
        Self::from_sorted(pairs)
    }

    /// Returns the pairs present in both sets.
    pub(crate) fn intersection(&self, other: &Self) -> Self {
        let others: Vec<_> = other.iter().collect();
        Self::from_sorted(self.iter().filter(|pair| others.contains(pair)))
    }

    /// Returns `self` minus `subset`, or `None` if `subset` isn't fully contained in `self`.
    pub(crate) fn without(&self, subset: &Self) -> Option<Self> {
        let mut removed = subset.iter().peekable();

        // Both sets are sorted, so a single pass is enough.
        let rest = Self::from_sorted(
            self.iter()
                .filter(|pair| removed.next_if_eq(pair).is_none()),
        );
        removed.next().is_none().then_some(rest)
    }

    /// Returns the value for `key`.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.iter()
            .find_map(|(other, value)| (other == key).then_some(value))
    }

    /// Returns the protocol declared by `trimtab.protocol`, if any.
    pub fn protocol(&self) -> Option<Protocol> {
        Protocol::parse(self.get(PROTOCOL_KEY)?)
    }

    /// Returns the combined length of all keys and values.
    pub fn bytes(&self) -> usize {
        self.0.len() - self.0.matches(TERMINATOR).count()
    }

    /// Returns whether there are no pairs.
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
            return invalid(
                &key.escape_debug(),
                "must contain only printable characters",
            );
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
        return invalid(&value, "must be at most 4,096 bytes in total");
    }
    Ok(())
}
