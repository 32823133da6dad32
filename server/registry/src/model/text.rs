//! Validated strings that are cheap to clone.

use std::borrow::Cow;
use std::iter;

use crate::model::printable::{is_printable, shortened};

/// Defines a validated newtype around a reference-counted string.
///
/// `$field` is the name used in errors. `$check` validates a string, returning the violated rule on
/// failure.
macro_rules! checked_text {
    ($(#[$doc:meta])* $name:ident, $field:literal, $check:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(arcstr::ArcStr);

        impl $name {
            /// Validates and wraps `value`.
            ///
            /// # Errors
            ///
            /// Returns an error describing the rule that `value` violates.
            pub fn parse(value: &str) -> Result<Self, crate::model::validation_error::Invalid> {
                match $check(value) {
                    Ok(()) => Ok(Self(value.into())),
                    Err(rule) => Err(crate::model::validation_error::Invalid::new($field, value, rule)),
                }
            }

            /// Returns the value as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl std::str::FromStr for $name {
            type Err = crate::model::validation_error::Invalid;
            fn from_str(value: &str) -> Result<Self, Self::Err> {
                Self::parse(value)
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(&self.0)
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                write!(f, "{:?}", &*self.0)
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        // Lets maps keyed by this type be queried with a `&str`.
        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }
    };
}
pub(crate) use checked_text;

/// Maximum length of an actor name, in bytes.
pub const ACTOR_BYTES_MAX: usize = 128;
/// Maximum length of an identity, in bytes. Matches the limit for a SPIFFE ID.
pub const IDENTITY_BYTES_MAX: usize = 2_048;
/// Maximum length of a reason, in bytes.
pub const REASON_BYTES_MAX: usize = 512;
/// Maximum length of a request ID, in bytes.
pub const REQUEST_ID_BYTES_MAX: usize = 64;

checked_text!(
    /// The self-reported name of the user or tool making a change. May be empty.
    Actor,
    "actor",
    |value| check_line(
        value,
        ACTOR_BYTES_MAX,
        "must be at most 128 bytes, without control characters"
    )
);
checked_text!(
    /// A certificate identity, such as `spiffe://trimtab/operator/ann`. Empty if unauthenticated.
    Identity,
    "identity",
    |value| check_line(
        value,
        IDENTITY_BYTES_MAX,
        "must be at most 2,048 bytes, without control characters"
    )
);
checked_text!(
    /// The reason for a change or a status; may be empty.
    Reason,
    "reason",
    |value| check_line(
        value,
        REASON_BYTES_MAX,
        "must be at most 512 bytes, without control characters"
    )
);
checked_text!(
    /// An idempotency key shared by all attempts of a request. Empty if the client didn't set one.
    RequestId,
    "request_id",
    |value| check_line(
        value,
        REQUEST_ID_BYTES_MAX,
        "must be at most 64 bytes, without control characters"
    )
);

impl Default for Actor {
    fn default() -> Self {
        Self("".into())
    }
}

impl Default for Identity {
    fn default() -> Self {
        Self("".into())
    }
}

impl Identity {
    /// The identity used for the registry's automatic changes. It has no scheme, so no certificate
    /// can impersonate it.
    pub const REGISTRY: &str = "registry";

    /// Returns [`Identity::REGISTRY`] as an identity.
    pub fn registry() -> Self {
        Self(Self::REGISTRY.into())
    }

    /// Returns the full identity, followed by its individual DNS names if it has several.
    ///
    /// Revoking any of these names revokes the identity.
    pub fn names(&self) -> impl Iterator<Item = Cow<'_, str>> {
        let dns_names = self
            .0
            .strip_prefix("dns:")
            .filter(|names| names.contains(','))
            .into_iter()
            .flat_map(|names| names.split(','))
            .map(|name| Cow::Owned(format!("dns:{name}")));
        iter::once(Cow::Borrowed(self.as_str())).chain(dns_names)
    }
}

impl Reason {
    /// Creates a reason from arbitrary text by stripping unprintable characters and truncating.
    pub fn shortened(text: &str) -> Self {
        Self(shortened(text, REASON_BYTES_MAX).into())
    }
}

impl Default for Reason {
    fn default() -> Self {
        Self("".into())
    }
}

impl Default for RequestId {
    fn default() -> Self {
        Self("".into())
    }
}

/// The client that requests a change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Author {
    /// The client's self-reported, unverified name.
    pub actor: Actor,
    /// The client's authenticated identity. Empty without TLS.
    pub identity: Identity,
}

impl std::fmt::Display for Author {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.identity.as_str() {
            "" | Identity::REGISTRY => write!(f, "{}", self.actor),
            identity => f.write_str(identity),
        }
    }
}

impl RequestId {
    /// Returns whether the ID is unset, in which case retries can't be detected.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Checks that `value` fits in `bytes_max` and is safe to display in a terminal.
pub(crate) fn check_line(
    value: &str,
    bytes_max: usize,
    rule: &'static str,
) -> Result<(), &'static str> {
    if value.len() > bytes_max || !value.chars().all(is_printable) {
        return Err(rule);
    }
    Ok(())
}
