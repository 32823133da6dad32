//! Errors that terminate an xDS stream.

use std::fmt;

use crate::net::admission::rejection::AdmissionError;

#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum XdsError {
    #[error("node.metadata: {0} {1}")]
    Metadata(&'static str, String),
    #[error("stream exceeds the limit of {max} {what}; {hint}")]
    TooMany {
        what: &'static str,
        max: usize,
        hint: &'static str,
    },
    #[error(transparent)]
    Rejected(#[from] AdmissionError),
    /// A request could not be read.
    #[error("{1}")]
    Request(tonic::Code, String),
}

impl XdsError {
    pub(super) fn metadata(field: &'static str, rule: impl fmt::Display) -> XdsError {
        XdsError::Metadata(field, rule.to_string())
    }
}
