//! Predicts which signals a rollout would analyze and how long it would take. Performs no I/O.

use trimtab_proto::v1::{DescribeResponse, InspectMetricsResponse};
use trimtab_registry::instance::SIDECAR_KEY;

use crate::output::format::format_rate;

/// Duration of the default plan's bake, during which the canary receives 50% of traffic.
const BAKE_MINUTES: f64 = 10.0;

/// Combined duration of the default plan's other steps.
const OTHER_STEPS_MINUTES: f64 = 5.0;

/// Minimum number of requests that the canary must serve during a bake.
const BAKE_REQUESTS_MIN: f64 = 30.0;

/// Minimum traffic, in requests per second, for the default bake to establish that the canary's
/// error rate is low.
const CONCLUSIVE_RATE_MIN: f64 = 7.0;

/// Returns the service's reported request rate, per second.
pub(super) fn rate(status: &DescribeResponse) -> f64 {
    let seconds = status.window().unwrap_or_default().as_secs_f64();
    status.totals.unwrap_or_default().requests as f64 / seconds.max(1.0)
}

/// Describes the signals that a rollout would analyze and how long it would take. Returns `None` if
/// there is no traffic to analyze.
pub(super) fn describe(
    status: &DescribeResponse,
    metrics: Option<&InspectMetricsResponse>,
) -> Option<String> {
    let signals = available_signals(status, metrics);
    if !signals.contains(&"error-rate") {
        return None;
    }
    let has_sidecars = status
        .instances
        .iter()
        .any(|detail| detail.instance().metadata.contains_key(SIDECAR_KEY));
    let restarts = if has_sidecars { ", but not" } else { " and" };
    let analyzed = format!(
        "Canary analysis would cover {}{restarts} restarts",
        signals.join(", ")
    );

    let rate = rate(status);
    if rate == 0.0 {
        return Some(format!(
            "{analyzed}. The default plan takes at least 15 minutes. The request rate won't be \
             known until the rollout starts"
        ));
    }

    // The canary receives half of the traffic during the bake, so the service as a whole must serve
    // twice `BAKE_REQUESTS_MIN`.
    let seconds_for_requests = 2.0 * BAKE_REQUESTS_MIN / rate;
    let bake_minutes = BAKE_MINUTES.max(seconds_for_requests / 60.0);
    let time = format!(
        "At {}, the default plan takes about {:.0} minutes",
        format_rate(rate),
        OTHER_STEPS_MINUTES + bake_minutes
    );
    if rate < CONCLUSIVE_RATE_MIN {
        return Some(format!(
            "{analyzed}. {time}, but could miss a small regression with so little traffic. \
             Consider a longer --bake"
        ));
    }
    Some(format!("{analyzed}. {time}"))
}

/// Returns the signals available from load reports and instance metrics.
fn available_signals<'a>(
    status: &DescribeResponse,
    metrics: Option<&'a InspectMetricsResponse>,
) -> Vec<&'a str> {
    let totals = status.totals.unwrap_or_default();
    let mut signals = Vec::new();
    if totals.requests > 0 && !totals.is_scraped {
        signals.extend([
            "error-rate",
            "success-rate",
            "in-flight",
            "traffic",
            "service",
        ]);
        // Callers that measure latency also inspect responses.
        if totals.latency_mean.is_some() {
            signals.extend(["latency", "responses", "response-size"]);
        }
    }

    let exposed_metrics = metrics
        .into_iter()
        .flat_map(|response| &response.metrics)
        .filter(|metric| !metric.found.is_empty());
    for signal in exposed_metrics.flat_map(|metric| &metric.signals) {
        if !signals.contains(&signal.as_str()) {
            signals.push(signal);
        }
    }
    signals
}
