//! A plan's threshold overrides and ignore rules.
//!
//! Signal names and ranges are validated by canary analysis, which defines the signals. `Display`
//! uses the command-line syntax so that errors can quote an entry as the operator wrote it.

use std::fmt;

use crate::model::validation_error::Invalid;

/// Overrides a signal's ratio or margin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignalThreshold {
    /// The signal's name, such as `latency`.
    pub signal: String,
    /// Whether `limit` is a ratio or a margin, and its unit.
    pub kind: LimitKind,
    /// The ratio or margin.
    pub limit: Limit,
}

/// How a [`Limit`] relates the canary to the control.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitKind {
    /// A ratio to the control.
    Ratio,
    /// A margin in percentage points.
    MarginPercent,
    /// A margin in milliseconds.
    MarginMs,
    /// A margin in the signal's own unit, such as bytes.
    Margin,
}

/// A threshold's value, which is always finite.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limit(f64);

/// Excludes a signal, or part of one, from canary analysis.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IgnoreRule {
    /// The signal's name, such as `success-rate`.
    pub signal: String,
    /// The method or response feature to ignore, or `None` for the whole signal.
    pub scope: Option<String>,
}

// === impl SignalThreshold ===

impl SignalThreshold {
    /// Creates a threshold override.
    ///
    /// # Errors
    ///
    /// Fails if `limit` is NaN or infinite.
    pub fn new(signal: impl Into<String>, kind: LimitKind, limit: f64) -> Result<Self, Invalid> {
        Ok(Self {
            signal: signal.into(),
            kind,
            limit: Limit::new(limit)?,
        })
    }
}

impl fmt::Display for SignalThreshold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (prefix, suffix) = match self.kind {
            LimitKind::Ratio => ("", "x"),
            LimitKind::MarginPercent => ("+", "%"),
            LimitKind::MarginMs => ("+", "ms"),
            LimitKind::Margin => ("+", ""),
        };
        write!(f, "{}={prefix}{}{suffix}", self.signal, self.limit.get())
    }
}

// === impl Limit ===

impl Limit {
    pub(crate) fn new(value: f64) -> Result<Self, Invalid> {
        if value.is_finite() {
            Ok(Self(value))
        } else {
            Err(Invalid::new("threshold", value, "must be a finite number"))
        }
    }

    /// Returns the value.
    pub fn get(self) -> f64 {
        self.0
    }
}

// Equality is reflexive because a limit is never NaN.
impl Eq for Limit {}

// === impl IgnoreRule ===

impl IgnoreRule {
    /// Creates a rule that ignores a whole signal.
    pub fn new(signal: impl Into<String>) -> Self {
        Self {
            signal: signal.into(),
            scope: None,
        }
    }

    /// Creates a rule that ignores one of a signal's methods or response features.
    pub fn scoped(signal: impl Into<String>, scope: impl Into<String>) -> Self {
        Self {
            signal: signal.into(),
            scope: Some(scope.into()),
        }
    }
}

impl fmt::Display for IgnoreRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.scope {
            None => f.write_str(&self.signal),
            Some(scope) => write!(f, "{}:{scope}", self.signal),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::rollout::Plan;

    #[test]
    fn limit_must_be_finite() {
        for limit in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
            assert!(SignalThreshold::new("latency", LimitKind::Ratio, limit).is_err());
        }
    }

    #[test]
    fn scoped_rule_does_not_ignore_the_whole_signal() {
        let plan = Plan {
            ignore: vec![
                IgnoreRule::new("latency"),
                IgnoreRule::scoped("success-rate", "GET /items"),
            ],
            ..Plan::default()
        };
        assert!(plan.ignores("latency"));
        assert!(!plan.ignores("success-rate"));
    }
}
