//! Validated strings that are cheap to clone.

use std::borrow::Cow;
use std::iter;

use crate::model::printable::{is_printable, shortened};

/// Defines a newtype over a shared string that only `parse` can create.
///
/// `$field` names the value in errors. `$check` returns the rule that a string breaks.
macro_rules! checked_text {
    ($(#[$doc:meta])* $name:ident, $field:literal, $check:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(arcstr::ArcStr);

        impl $name {
            /// Checks the rule of this type.
            ///
            /// # Errors
            /// The field, the value and the rule that it breaks.
            pub fn parse(value: &str) -> Result<Self, crate::model::validation_error::Invalid> {
                match $check(value) {
                    Ok(()) => Ok(Self(value.into())),
                    Err(rule) => Err(crate::model::validation_error::Invalid::new($field, value, rule)),
                }
            }

            /// The text itself.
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

        // Allows lookups with a plain `&str` in maps that have this type as
        // key.
        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }
    };
}
pub(crate) use checked_text;

/// The longest actor, in bytes.
pub const ACTOR_BYTES_MAX: usize = 128;
/// The longest identity, in bytes. This is the maximum length of a SPIFFE id.
pub const IDENTITY_BYTES_MAX: usize = 2_048;
/// The longest reason, in bytes.
pub const REASON_BYTES_MAX: usize = 512;
/// The longest request id, in bytes.
pub const REQUEST_ID_BYTES_MAX: usize = 64;

checked_text!(
    /// The person or program that a client names as the author of a change; may be empty.
    Actor,
    "actor",
    |value| check_line(
        value,
        ACTOR_BYTES_MAX,
        "must be at most 128 bytes, without control characters"
    )
);
checked_text!(
    /// The identity that a certificate proves, for example `spiffe://trimtab/operator/ann`. Empty:
    /// none.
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
    /// The id of a request for a change. All attempts of the request have the same id. Empty: no
    /// id.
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
    /// The identity of the changes that the registry makes by itself. No certificate can have it,
    /// because it has no scheme.
    pub const REGISTRY: &str = "registry";

    /// See [`Identity::REGISTRY`].
    pub fn registry() -> Self {
        Self(Self::REGISTRY.into())
    }

    /// The identity itself, and each DNS name if it has several. To revoke one of them is enough.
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
    /// Makes a valid reason of any text, by removing characters.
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
    /// The name that the client gives for itself. It is not verified.
    pub actor: Actor,
    /// The identity that the client's certificate proves. Empty without TLS.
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
    /// Whether the request has no id. Such a request is never recognized as a
    /// repetition.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Checks the length of a text, and that it is printable, because it is shown on terminals.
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
