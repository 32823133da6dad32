//! The Prometheus `/metrics` endpoint. See docs/reference/metrics.md for the full list.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use axum::extract::State;
use axum::response::IntoResponse;
use http::HeaderMap;
use http::header::{ACCEPT, CONTENT_TYPE};
use prometheus_client::encoding::{prometheus_text, text};
use prometheus_client::registry::Registry;

use self::services::ServiceMetrics;
use crate::api::Components;
use crate::long_work;

mod process;
mod replica;
mod services;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// State for the `/metrics` handler.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    pub(crate) components: Components,
    pub(crate) dropped_log_lines: Arc<AtomicU64>,
}

/// Serves `/metrics` from local state only, so that unresponsive peers can't delay a scrape.
pub(super) async fn get(State(metrics): State<Metrics>, headers: HeaderMap) -> impl IntoResponse {
    let mut registry = Registry::default();
    process::register(&mut registry, metrics.components.cluster.started.elapsed());
    let prefixed = registry.sub_registry_with_prefix("trimtab");
    replica::register(prefixed, &metrics).await;
    if let Some(status) = metrics.components.monitor.last_status() {
        prefixed.register_collector(Box::new(ServiceMetrics::new(metrics.components, status)));
    }

    let accepted = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    let is_open_metrics = accepted.is_some_and(|types| types.contains("openmetrics-text"));
    let mut encoded = String::new();
    // Writing to a `String` can't fail.
    let (content_type, _) = long_work::run(|| {
        if is_open_metrics {
            (OPEN_METRICS, text::encode(&mut encoded, &registry))
        } else {
            (
                PROMETHEUS_TEXT,
                prometheus_text::encode(&mut encoded, &registry),
            )
        }
    });
    ([(CONTENT_TYPE, content_type)], encoded)
}

/// Converts a Protobuf enum name to a label value that matches its JSON form.
pub(super) fn label(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_ascii_lowercase()
}
