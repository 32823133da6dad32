//! Says what a rollout of a service would judge, and how long it would take (pure).

use trimtab_proto::v1::{DescribeResponse, InspectMetricsResponse};

use crate::output::format::format_rate;

/// The minutes of the bake of the default plan, in which the canary has half of the calls, and
/// those of its other steps.
const BAKE_MINUTES: f64 = 10.0;
const OTHER_MINUTES: f64 = 5.0;

/// The minimum number of calls to the canary that a bake needs.
const BAKE_REQUESTS_MIN: f64 = 30.0;

/// With fewer calls a second, the default bake ends without proof that failures are rare.
const CONCLUSIVE_RATE_MIN: f64 = 7.0;

/// The calls a second, as far as they are known.
pub(super) fn rate(status: &DescribeResponse) -> f64 {
    let seconds = status.window().unwrap_or_default().as_secs_f64();
    status.totals.unwrap_or_default().requests as f64 / seconds.max(1.0)
}

/// Describes the signals and the duration of a rollout. Returns `None` if it would see no calls.
pub(super) fn describe(
    status: &DescribeResponse,
    metrics: Option<&InspectMetricsResponse>,
) -> Option<String> {
    let signals = signals(status, metrics);
    if !signals.contains(&"error-rate") {
        return None;
    }
    let analyzed = format!("It would judge {} and restarts", signals.join(", "));

    let rate = rate(status);
    if rate == 0.0 {
        return Some(format!(
            "{analyzed}. The default plan takes at least 15 minutes. The rate of calls is known only when it runs"
        ));
    }

    // The canary gets half of the calls, so the service needs twice the minimum number.
    let seconds_for_requests = 2.0 * BAKE_REQUESTS_MIN / rate;
    let bake_minutes = BAKE_MINUTES.max(seconds_for_requests / 60.0);
    let time = format!(
        "At {}, the default plan takes about {:.0} minutes",
        format_rate(rate),
        OTHER_MINUTES + bake_minutes
    );
    if rate < CONCLUSIVE_RATE_MIN {
        return Some(format!(
            "{analyzed}. {time}, but with so few calls a small fault can ship. A longer --bake helps"
        ));
    }
    Some(format!("{analyzed}. {time}"))
}

/// Returns the signals that the reports of callers and the metrics of instances provide.
fn signals<'a>(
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
        // The callers that time their calls are those that also look at responses.
        if totals.latency_mean.is_some() {
            signals.extend(["latency", "responses", "response-size"]);
        }
    }

    let found = metrics
        .into_iter()
        .flat_map(|found| &found.metrics)
        .filter(|metric| !metric.found.is_empty());
    for signal in found.flat_map(|metric| &metric.signals) {
        if !signals.contains(&signal.as_str()) {
            signals.push(signal);
        }
    }
    signals
}
