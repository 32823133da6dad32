//! Tells the calls of users from health checks and scrapes.

use std::cmp::Reverse;

use trimtab_proto::requests::method::OTHER;

use crate::rate::significantly_exceeds;
use crate::table::{Sums, Table};

const PATHS: [&str; 11] = [
    "/metrics",
    "/prometheus-django-metrics",
    "/health",
    "/healthz",
    "/ready",
    "/readyz",
    "/health/live",
    "/health/ready",
    "/livez",
    "/ping",
    "/actuator",
];
const PREFIXES: [&str; 2] = ["/actuator/", "/grpc.health."];

/// The probes that one instance may get in a second on the routes that can hide probes: `/` and
/// "other".
const UNATTRIBUTED_PER_SECOND: f64 = 2.0;
/// The probes that one instance may get in a second on all other routes.
const ATTRIBUTED_PER_SECOND: f64 = 0.2;

/// Whether a route is that of a health check or a scrape. `probe_paths` has the paths that the instance
/// names. `/` never counts, because users call that route too.
pub(super) fn is_probe(route: &str, probe_paths: &[String]) -> bool {
    let matches = |route: &str| {
        PATHS.contains(&route)
            || PREFIXES.iter().any(|prefix| route.starts_with(prefix))
            || route != "/" && probe_paths.iter().any(|path| path == route)
    };
    matches(route) || !route.starts_with('/') && matches(&guess_path(route))
}

/// Some exporters give no path, but a name such as `shop.views.health` or `HealthHandler`.
fn guess_path(name: &str) -> String {
    let name = name.rsplit('.').next().unwrap_or(name).to_ascii_lowercase();
    format!(
        "/{}",
        name.trim_end_matches("handler").trim_end_matches("view")
    )
}

/// Whether most of these calls may be probes that have no route of their own. `seconds` is the sum
/// over the instances.
pub fn may_be_mostly_probes(requests: &Table, seconds: f64) -> bool {
    let unattributed = unattributed(requests);
    unattributed > requests.requests() as f64 / 2.0
        && !significantly_exceeds(unattributed, UNATTRIBUTED_PER_SECOND * seconds)
}

/// The number of calls that probes do not explain. 0 unless that is beyond chance.
pub fn unexplained(requests: &Table, seconds: f64) -> f64 {
    let unattributed = unattributed(requests);
    let both = [
        (unattributed, UNATTRIBUTED_PER_SECOND),
        (
            requests.requests() as f64 - unattributed,
            ATTRIBUTED_PER_SECOND,
        ),
    ];
    let significant = both
        .into_iter()
        .filter(|(requests, rate)| significantly_exceeds(*requests, rate * seconds));
    significant
        .map(|(requests, rate)| requests - rate * seconds)
        .sum()
}

/// The three most frequent routes, such as "GET /cart (12), other (3)".
pub fn busiest(requests: &Table) -> String {
    let mut routes: Vec<_> = requests
        .methods()
        .map(|(route, rows)| (route, rows.iter().sum::<Sums>().requests))
        .collect();
    routes.sort_by_key(|(_, requests)| Reverse(*requests));

    let busiest: Vec<String> = routes
        .iter()
        .take(3)
        .map(|(route, requests)| format!("{route} ({requests})"))
        .collect();
    busiest.join(", ")
}

fn unattributed(requests: &Table) -> f64 {
    let rows = [OTHER, "/", "GET /"]
        .into_iter()
        .flat_map(|route| requests.rows_for(route));
    rows.filter(|row| row.is_success()).sum::<Sums>().requests as f64
}
