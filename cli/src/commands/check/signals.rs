//! Checks which signals a rollout would analyze. Performs no I/O.

use trimtab_proto::v1::{DescribeResponse, InspectMetricsResponse};
use trimtab_registry::instance::SIDECAR_KEY;

use super::Check;

/// Minimum traffic, in requests per second, for the default bake to establish that the canary's
/// error rate is low.
const CONCLUSIVE_RATE_MIN: f64 = 7.0;

/// Returns the service's reported request rate, per second.
pub(super) fn rate(status: &DescribeResponse) -> f64 {
    let seconds = status.window().unwrap_or_default().as_secs_f64();
    status.totals.unwrap_or_default().requests as f64 / seconds.max(1.0)
}

/// Lists the signals that a rollout would analyze, and fails if there is no traffic.
pub(super) fn check(status: &DescribeResponse, metrics: Option<&InspectMetricsResponse>) -> Check {
    let signals = available_signals(status, metrics);
    if !signals.contains(&"error-rate") {
        return Check::failed(
            "rollout",
            "no traffic is being reported, so a rollout would be held at its first step",
            "Check again while the service is receiving traffic",
        );
    }

    let has_sidecars = status
        .instances
        .iter()
        .any(|detail| detail.instance().metadata.contains_key(SIDECAR_KEY));
    let restarts = if has_sidecars { ", but not" } else { " and" };
    let signals = signals.join(", ");
    let message = format!("canary analysis would cover {signals}{restarts} restarts");

    // Without load reports, the rate is unknown until a rollout starts scraping the instances.
    let rate = rate(status);
    if rate > 0.0 && rate < CONCLUSIVE_RATE_MIN {
        let advice = "With so little traffic, it could miss a small regression. Consider a longer \
                      --bake";
        return Check::warning("rollout", message, advice);
    }
    Check::passed("rollout", message)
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
