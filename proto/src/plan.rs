//! Parses `--threshold` and `--ignore`, as written in CLI flags and Kubernetes annotations.
//!
//! Parsing only checks the syntax: the registry validates signal names and ranges.

use std::str::FromStr;

use crate::v1::signal_threshold::Limit;
use crate::v1::{IgnoreRule, SignalThreshold};

/// A malformed threshold or ignore rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseError {
    /// The input isn't a valid [`SignalThreshold`].
    #[error("must be a signal with a ratio or margin, such as latency=1.5x or error-rate=+1%")]
    Threshold,
    /// The input isn't a valid [`IgnoreRule`].
    #[error(
        "must be a signal with an optional method, such as response-size or 'success-rate:GET /items'"
    )]
    Ignore,
}

impl FromStr for SignalThreshold {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let (signal, limit) = text.split_once('=').ok_or(ParseError::Threshold)?;
        Ok(Self {
            signal: signal.to_owned(),
            limit: Some(parse_limit(limit).ok_or(ParseError::Threshold)?),
        })
    }
}

fn parse_limit(text: &str) -> Option<Limit> {
    let Some(margin) = text.strip_prefix('+') else {
        return text.strip_suffix('x')?.parse().ok().map(Limit::Ratio);
    };

    if let Some(percent) = margin.strip_suffix('%') {
        percent.parse().ok().map(Limit::MarginPercent)
    } else if let Some(millis) = margin.strip_suffix("ms") {
        millis.parse().ok().map(Limit::MarginMs)
    } else {
        margin.parse().ok().map(Limit::Margin)
    }
}

impl IgnoreRule {
    /// Creates a rule that ignores a whole signal.
    pub fn new(signal: impl Into<String>) -> Self {
        Self {
            signal: signal.into(),
            scope: String::new(),
        }
    }
}

impl FromStr for IgnoreRule {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        match text.split_once(':') {
            None => Ok(Self::new(text)),
            // Reject an empty scope. Otherwise, a script that passes `success-rate:$METHOD` with
            // `METHOD` unset would disable the whole signal.
            Some((_, "")) => Err(ParseError::Ignore),
            Some((signal, scope)) => Ok(Self {
                signal: signal.to_owned(),
                scope: scope.to_owned(),
            }),
        }
    }
}
