//! Validates and applies a plan's `--threshold` and `--ignore` options.

use std::fmt::Display;

use trimtab_load::threshold::Threshold;
use trimtab_proto::requests::method;
use trimtab_proto::v1::MetricUnit;
use trimtab_registry::rejection::Invalid;
use trimtab_registry::rollout::{IgnoreRule, LimitKind, Plan, SignalThreshold};

use super::{ERROR_RATE, QUERIES, RESPONSE_SIZE, RESPONSES, SIGNALS, SUCCESS_RATE, Signal, Source};
use crate::settings::Settings;

/// Maximum number of `--threshold` entries, and of `--ignore` entries.
const OPTIONS_MAX: usize = 32;

/// Upper limits on a `--threshold`.
const RATIO_MAX: f64 = 1e3;
const MARGIN_MAX: f64 = 1e9;

/// The unit in which operators read and write a margin.
struct MarginUnit {
    suffix: &'static str,
    /// The factor that converts a stored margin to this unit.
    scale: f64,
}

/// Validates a plan's `--threshold` and `--ignore` options.
///
/// # Errors
///
/// Returns an error if there are too many entries, or if one has an unknown signal or invalid
/// value.
pub fn check_options(plan: &Plan) -> Result<(), Invalid> {
    for (field, count) in [
        ("threshold", plan.thresholds.len()),
        ("ignore", plan.ignore.len()),
    ] {
        if count > OPTIONS_MAX {
            let rule = format!("must have at most {OPTIONS_MAX} entries");
            return Err(Invalid::new(field, format_args!("{count} entries"), rule));
        }
    }

    for entry in &plan.thresholds {
        check_threshold(entry)?;
    }
    for entry in &plan.ignore {
        check_ignore(entry)?;
    }
    Ok(())
}

/// Validates the signal and limit of a `--threshold`, such as `latency=2x`.
fn check_threshold(entry: &SignalThreshold) -> Result<(), Invalid> {
    let name = entry.signal.as_str();
    let signal = find_signal("threshold", entry, name, |signal| {
        signal.threshold.is_some()
    })?;

    if signal
        .apply_limit(Threshold::new(1.0, 0.0), entry)
        .is_none()
    {
        let rule = format!(
            "must be a ratio from 1x to 1000x (such as {name}=2x) or a margin (such as \
             {name}=+5{})",
            signal.margin_unit().suffix
        );
        return Err(Invalid::new("threshold", entry, rule));
    }
    Ok(())
}

/// Validates the signal and scope of an `--ignore`, such as `success-rate:GET /items/*`.
fn check_ignore(entry: &IgnoreRule) -> Result<(), Invalid> {
    let name = entry.signal.as_str();
    let Some(scope) = entry.scope.as_deref() else {
        find_signal("ignore", entry, name, |_| true)?;
        return Ok(());
    };

    find_signal("ignore", entry, name, Signal::has_methods)?;
    if !method::is_valid(scope) {
        let rule =
            "must name a method as it appears in verdicts, such as 'success-rate:GET /items/*'";
        return Err(Invalid::new("ignore", entry, rule));
    }
    if name == RESPONSES && !is_method_or_feature(scope) {
        let rule = "must name a method or response feature, such as 'responses:GET /items' or \
             'responses:field price'";
        return Err(Invalid::new("ignore", entry, rule));
    }
    Ok(())
}

/// Returns whether `name` looks like a method (`GET /items`) or a response feature (`field price`).
fn is_method_or_feature(name: &str) -> bool {
    let kind = name.split_once(' ').map(|(kind, _)| kind);
    name.contains('/')
        || matches!(name, method::OTHER | "compression" | "utf-8")
        || matches!(kind, Some("header" | "cookie" | "type" | "field"))
}

/// Returns the signals that apply to a plan.
pub(crate) fn signals_for(plan: &Plan) -> impl Iterator<Item = &'static Signal> {
    let has_queries = !plan.queries.is_empty();
    SIGNALS
        .iter()
        .filter(move |signal| signal.name != QUERIES || has_queries)
}

/// Returns the plan's settings for the named signal, or for the first if the name is unknown.
pub(crate) fn settings_for(plan: &Plan, name: &str) -> Settings {
    let signal = SIGNALS.iter().find(|signal| signal.name == name);
    signal.unwrap_or(&SIGNALS[0]).settings(plan)
}

/// Adds the normalized form of each path that contains an ID, such as `GET /users/*` for
/// `GET /users/4711`.
///
/// Callers report the normalized form. The original is kept because instance metrics may use it.
fn add_normalized_paths(mut methods: Vec<String>) -> Vec<String> {
    for original in methods.clone() {
        if let Some((verb, path)) = original.split_once(' ')
            && path.starts_with('/')
        {
            let mut normalized = String::new();
            method::write_http(&mut normalized, &verb.to_uppercase(), path);
            if !methods.contains(&normalized) {
                methods.push(normalized);
            }
        }
    }
    methods
}

/// Looks up `name` among the signals that pass `is_allowed`. The error lists the valid names.
fn find_signal(
    field: &str,
    entry: impl Display,
    name: &str,
    is_allowed: fn(&Signal) -> bool,
) -> Result<&'static Signal, Invalid> {
    let signals = || SIGNALS.iter().filter(|signal| is_allowed(signal));
    signals().find(|signal| signal.name == name).ok_or_else(|| {
        let names: Vec<&str> = signals().map(|signal| signal.name).collect();
        let rule = format!("must name one of these signals: {}", names.join(", "));
        Invalid::new(field, entry, rule)
    })
}

impl Signal {
    /// Returns the plan's settings for this signal, skipping entries that [`check_options`]
    /// rejects.
    pub(crate) fn settings(&self, plan: &Plan) -> Settings {
        // `success-rate` inherits the options for `error-rate`. Errors also count as unsuccessful
        // requests, so `success-rate` would otherwise fail on errors that the plan explicitly
        // allows.
        let inherited = (self.name == SUCCESS_RATE).then_some(ERROR_RATE);
        let applies = |name: &str| name == self.name || Some(name) == inherited;
        let overrides = plan
            .thresholds
            .iter()
            .filter(|entry| applies(&entry.signal));
        let ignored_methods = plan
            .ignore
            .iter()
            .filter(|rule| applies(&rule.signal))
            .filter_map(|rule| rule.scope.clone());

        let mut threshold = self
            .threshold
            .map_or(Threshold::new(1.0, 0.0), |(default, _)| default);
        for entry in overrides {
            threshold = self.apply_limit(threshold, entry).unwrap_or(threshold);
        }

        Settings {
            threshold,
            is_ignored: plan.ignores(self.name) || inherited.is_some_and(|name| plan.ignores(name)),
            ignored_methods: add_normalized_paths(ignored_methods.collect()),
        }
    }

    fn has_methods(&self) -> bool {
        matches!(
            self.source,
            Source::Counts(..) | Source::Responses { .. } | Source::Latency
        ) || self.name == RESPONSE_SIZE
    }

    /// Overrides the ratio or margin, or returns `None` if the entry's limit is out of range or has
    /// the wrong unit.
    fn apply_limit(&self, threshold: Threshold, entry: &SignalThreshold) -> Option<Threshold> {
        let (_, unit) = self.threshold?;
        let margin = match (entry.kind, unit) {
            (LimitKind::Ratio, _) => {
                let ratio = entry.limit.get();
                let is_valid = (1.0..=RATIO_MAX).contains(&ratio);
                return is_valid.then_some(Threshold { ratio, ..threshold });
            }
            (LimitKind::MarginPercent, MetricUnit::Ratio)
            | (LimitKind::MarginMs, MetricUnit::Milliseconds)
            | (LimitKind::Margin, MetricUnit::Count | MetricUnit::Bytes) => entry.limit.get(),
            _ => return None,
        };

        let scale = self.margin_unit().scale;
        (0.0..=MARGIN_MAX).contains(&margin).then_some(Threshold {
            margin: margin / scale,
            ..threshold
        })
    }

    fn margin_unit(&self) -> MarginUnit {
        let (suffix, scale) = match self.threshold {
            Some((_, MetricUnit::Ratio)) => ("%", 100.0),
            Some((_, MetricUnit::Milliseconds)) => ("ms", 1.0),
            _ => ("", 1.0),
        };
        MarginUnit { suffix, scale }
    }
}
