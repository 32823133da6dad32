//! The crate's error type.

/// An argument or message was rejected. The operation had no effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A name or number is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The registry sent an invalid message.
    #[error("the registry sent a malformed {0}")]
    Malformed(String),
}
