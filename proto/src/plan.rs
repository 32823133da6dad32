//! The compact syntax of `--threshold` and `--ignore`.
//!
//! Replicas also store plans in this syntax, so it can be extended but not changed. Parsing only
//! checks the syntax: the registry validates signal names and ranges.

use std::fmt;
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

impl fmt::Display for SignalThreshold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.signal)?;
        match self.limit {
            Some(Limit::Ratio(ratio)) => write!(f, "={ratio}x"),
            Some(Limit::MarginPercent(percent)) => write!(f, "=+{percent}%"),
            Some(Limit::MarginMs(millis)) => write!(f, "=+{millis}ms"),
            Some(Limit::Margin(margin)) => write!(f, "=+{margin}"),
            None => Ok(()),
        }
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

impl fmt::Display for IgnoreRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.scope.as_str() {
            "" => f.write_str(&self.signal),
            scope => write!(f, "{}:{scope}", self.signal),
        }
    }
}
