//! The OpenTelemetry setup that the three services share. None of it is specific to Trimtab.

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use opentelemetry::global;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_http::HeaderExtractor;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use tracing::level_filters::LevelFilter;
use tracing::{Instrument as _, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::prelude::*;

/// Prints each span as a line of JSON. A real service would use `opentelemetry-otlp`.
#[derive(Debug)]
struct JsonExporter;

pub(crate) fn init(service: &'static str) {
    global::set_text_map_propagator(TraceContextPropagator::new());
    let provider = SdkTracerProvider::builder()
        .with_simple_exporter(JsonExporter)
        .build();

    tracing_subscriber::registry()
        .with(LevelFilter::INFO)
        .with(tracing_subscriber::fmt::layer())
        .with(tracing_opentelemetry::layer().with_tracer(provider.tracer(service)))
        .init();
}

/// Creates a server span that continues the caller's trace.
pub(crate) fn server_span<B>(request: &Request<B>) -> Span {
    let headers = HeaderExtractor(request.headers());
    let parent = global::get_text_map_propagator(|propagator| propagator.extract(&headers));

    let span = tracing::info_span!("request", otel.kind = "server", path = request.uri().path());
    // This only fails if tracing is disabled.
    let _ = span.set_parent(parent);
    span
}

/// An axum middleware that runs each request in its server span.
#[allow(dead_code, reason = "the inventory service doesn't use axum")]
pub(crate) async fn trace(request: Request, next: Next) -> Response {
    let span = server_span(&request);
    next.run(request).instrument(span).await
}

impl SpanExporter for JsonExporter {
    #[allow(clippy::print_stdout, reason = "that's where this exporter writes")]
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        for span in batch {
            let line = serde_json::json!({
                "name": span.name,
                "trace_id": span.span_context.trace_id().to_string(),
                "span_id": span.span_context.span_id().to_string(),
                "parent_id": span.parent_span_id.to_string(),
            });
            println!("{line}");
        }
        Ok(())
    }
}
