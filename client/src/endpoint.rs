//! Connections and in-flight requests to a single instance.
//!
//! Each endpoint owns a `Subchannel`, which maintains its HTTP/2 connections or HTTP/1.1 pool and
//! publishes the connection state to the picker. Every pick produces an `InFlight` guard, so an
//! attempt's outcome is recorded exactly once, even if its future is dropped.

pub(crate) mod connection_set;
mod connector;
pub(crate) mod context;
mod error;
pub(crate) mod failure;
pub(crate) mod http1;
pub(crate) mod http2;
pub(crate) mod open_connections;
mod resolver;
pub(crate) mod stream_queue;
pub(crate) mod subchannel;
mod yielding_stream;

use std::sync::Arc;
use std::time::Instant;

use http::{Request, request, response};
use tonic::body::Body;
pub(crate) use trimtab_client_core::balance::endpoint::Connection;
use trimtab_client_core::balance::endpoint::PickContext;
use trimtab_client_core::load_report::{InFlightRequest, Upload};
pub(crate) use trimtab_client_core::outcome::Outcome;

use crate::endpoint::connection_set::StreamPermit;
use crate::endpoint::failure::PendingResponse;
use crate::endpoint::subchannel::Subchannel;

/// An instance with its connections.
pub(crate) type Endpoint = trimtab_client_core::balance::endpoint::Endpoint<Subchannel>;

/// A guard for an in-flight attempt, which records the outcome when dropped.
#[derive(Debug)]
pub(crate) struct InFlight {
    endpoint: Arc<Endpoint>,
    context: PickContext,
    outcome: Outcome,
    pub(crate) call: InFlightRequest,
    /// Reserves an HTTP/2 stream for the duration of the attempt.
    stream: Option<StreamPermit>,
}

impl InFlight {
    pub(crate) fn start(
        endpoint: Arc<Endpoint>,
        request: Option<&request::Parts>,
        context: PickContext,
        stream: Option<StreamPermit>,
    ) -> Self {
        Self {
            call: endpoint.record_request_start(request, context),
            endpoint,
            context,
            outcome: Outcome::Abandoned,
            stream,
        }
    }

    /// Sends the request on the reserved HTTP/2 stream. If no stream was reserved, uses HTTP/1.1.
    pub(crate) fn send(&mut self, request: Request<Body>) -> PendingResponse {
        match &mut self.stream {
            Some(stream) => stream.send(request),
            None => {
                let subchannel = Arc::clone(&self.endpoint.connection);
                Box::pin(subchannel.send_http1(request))
            }
        }
    }

    pub(crate) fn track_upload(&mut self, upload: Arc<Upload>) {
        self.endpoint.track_upload(&mut self.call, upload);
    }

    pub(crate) fn endpoint(&self) -> &Arc<Endpoint> {
        &self.endpoint
    }

    /// Returns `true` if this attempt went to `other`, which may come from a different view.
    pub(crate) fn was_sent_to(&self, other: &Endpoint) -> bool {
        Arc::ptr_eq(&self.endpoint.connection, &other.connection)
    }

    pub(crate) fn context(&self) -> &PickContext {
        &self.context
    }

    /// Records the arrival of response headers. `outcome` is `None` if the result depends on the
    /// rest of the response.
    pub(crate) fn record_response_start(&mut self, outcome: Option<Outcome>) {
        self.endpoint.connection.record_response();
        if outcome.is_none_or(Outcome::is_healthy_response) {
            self.endpoint
                .record_response_start(&mut self.call, Instant::now());
        }
    }

    /// Offers the final response for sampling. Call this after [`InFlight::record_response_start`].
    pub(crate) fn sample_response(&mut self, head: &response::Parts) {
        self.endpoint
            .sample_response(&mut self.call, head, rand::random);
    }

    /// Sets the outcome to record on drop, unless [`InFlight::end`] overrides it.
    pub(crate) fn set_outcome(&mut self, outcome: Outcome) {
        self.outcome = outcome;
    }

    pub(crate) fn end(mut self, outcome: Outcome) {
        self.outcome = outcome;
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let endpoint = &self.endpoint;
        let has_reached_failure_limit =
            endpoint.record_request_end(&self.call, self.outcome, Instant::now());
        if has_reached_failure_limit {
            endpoint.connection.request_outlier_check();
        }
    }
}
