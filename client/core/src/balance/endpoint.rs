//! An instance as a caller sees it: its data from the view, its connection and its calls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{request, response};

use crate::balance::endpoint_stats::{ConnectionState, EndpointStats};
use crate::load_report::{GroupLoad, InFlightRequest, Upload};
use crate::metrics::RequestCounters;
use crate::outcome::Outcome;
use crate::sticky::Bucket;
use crate::view::InstanceStatus;

/// For ejection, a cancelled call counts as a failure if it lasted this many times the expected
/// latency. Callers cancel calls at their own deadlines.
const LATE_CANCEL_LATENCY_FACTOR: u32 = 8;

/// A call that is cancelled earlier than this never counts as a failure.
const LATE_CANCEL_MIN: Duration = Duration::from_millis(100);

/// The expected latency of an endpoint that has not answered yet.
const LATENCY_DEFAULT: Duration = Duration::from_millis(125);

/// The functions of a connection that balancing needs.
pub trait Connection {
    /// The address, `host:port`.
    fn address(&self) -> &Arc<str>;
    /// The state of the connection, and the load and results of its calls.
    fn stats(&self) -> &Arc<EndpointStats>;
    /// The state of the connection.
    fn state(&self) -> ConnectionState {
        self.stats().state()
    }
    /// Tries to connect now, without the rest of the backoff.
    fn retry_now(&self);
    /// Accepts no more calls. The connection closes when the calls in flight have ended.
    fn close(&self);
}

/// An instance of the newest view, with its connection. A new view replaces the endpoint and keeps
/// the connection.
#[derive(Debug)]
pub struct Endpoint<C> {
    /// The id of the instance, unique within the service.
    pub id: Arc<str>,
    /// The hash of the id. It is the same in every process.
    pub(crate) id_hash: u64,
    /// The group of the instance: the release that it runs.
    pub group: Arc<str>,
    /// The zone of the instance. Empty if it is not known.
    pub zone: Arc<str>,
    pub(crate) status: InstanceStatus,
    /// The metadata that the instance registered with.
    pub metadata: Arc<BTreeMap<String, String>>,
    /// The identity that the certificate of the instance must prove. `None`: it serves plain text.
    pub tls_identity: Option<Arc<str>>,
    /// The connection to the instance's address.
    pub connection: Arc<C>,
    pub(crate) group_load: Arc<GroupLoad>,
    /// Counters of calls to this instance. `None` unless the process counts calls for each
    /// instance.
    pub(crate) metrics: Option<RequestCounters>,
}

impl<C> Endpoint<C> {
    /// The same endpoint, with calls that count in `group_load`.
    pub(crate) fn with_group_load(&self, group_load: Arc<GroupLoad>) -> Self {
        Self {
            id: Arc::clone(&self.id),
            id_hash: self.id_hash,
            group: Arc::clone(&self.group),
            zone: Arc::clone(&self.zone),
            status: self.status,
            metadata: Arc::clone(&self.metadata),
            tls_identity: self.tls_identity.clone(),
            connection: Arc::clone(&self.connection),
            group_load,
            metrics: self.metrics.clone(),
        }
    }
}

impl<C: Connection> Endpoint<C> {
    /// The state of the connection, and the load and results of its calls.
    pub fn stats(&self) -> &Arc<EndpointStats> {
        self.connection.stats()
    }

    /// Whether the instance is registered as not ready.
    pub fn is_starting(&self) -> bool {
        self.status == InstanceStatus::Starting
    }

    /// Whether outlier detection has ejected the endpoint.
    pub fn is_ejected(&self) -> bool {
        self.stats().outliers.is_ejected()
    }

    /// Records the start of a call. [`Endpoint::request_ended`] must follow. A call that does not
    /// follow the weights does not count for shares and rollouts.
    pub fn request_started(
        &self,
        request: Option<&request::Parts>,
        bucket: Option<Bucket>,
        follows_weights: bool,
        now: Instant,
    ) -> InFlightRequest {
        self.stats().request_started();
        self.group_load
            .request_started(&self.id, request, bucket, follows_weights, now)
    }

    /// Links an attempt to its streamed body, so the endpoint isn't blamed for the body's problems.
    pub fn track_upload(&self, request: &mut InFlightRequest, upload: Arc<Upload>) {
        self.group_load.track_upload(request, upload);
    }

    /// Records that an attempt is retried after it has already ended as a failure.
    pub fn request_retried(&self) {
        self.group_load.request_retried();
    }

    /// Records the time from the start of a call to the response headers. Call it only if the
    /// response is not a failure of the endpoint. The time after the headers depends on the
    /// request, so it is not recorded.
    pub fn response_started(&self, request: &mut InFlightRequest, now: Instant) {
        self.group_load.response_started(&self.id, request, now);
        let latency = now.saturating_duration_since(request.started);
        self.stats().latency().record(now, latency);
    }

    /// Makes some responses samples while a rollout compares the releases. Call it after
    /// [`Endpoint::response_started`]. `random` returns a number from 0 to 1.
    pub fn sample_response(
        &self,
        request: &mut InFlightRequest,
        head: &response::Parts,
        random: impl FnOnce() -> f64,
    ) {
        let now = request.started + request.latency.unwrap_or_default();
        self.group_load
            .sample_response(&self.group, request, head, now, random);
    }

    /// Records the end of a call. Call it once for each call.
    ///
    /// Returns whether the endpoint has just reached the limit of consecutive failures. Then call
    /// [`EndpointSet::tick`](crate::balance::endpoint_set::EndpointSet::tick) soon.
    #[must_use = "the endpoint may have to be ejected"]
    pub fn request_ended(&self, request: &InFlightRequest, outcome: Outcome, now: Instant) -> bool {
        let outcome = request.attribute(outcome, now);
        let stats = self.stats();
        stats.request_ended();
        self.group_load
            .request_ended(&self.id, request, outcome, now);
        if outcome == Outcome::NotSent {
            return false;
        }

        let has_response = request.latency.is_some();
        let duration = now.saturating_duration_since(request.started);
        let was_canceled_late = outcome == Outcome::Canceled
            && !has_response
            && duration >= self.late_cancel_threshold(now);
        let outcome_for_ejection = if was_canceled_late {
            Outcome::Failure
        } else {
            outcome
        };
        let has_reached_failure_limit = stats.outliers.record(outcome_for_ejection);

        // If the call had a response, `response_started` has recorded its latency.
        let has_failed = matches!(
            outcome,
            Outcome::Failure
                | Outcome::Reset
                | Outcome::ConnectionLost
                | Outcome::Overloaded
                | Outcome::Superseded
        );
        if has_failed && !has_response {
            stats.latency().record_failure(now, duration);
        } else if outcome.is_healthy_response() && !has_response {
            stats.latency().record(now, duration);
        }

        self.group_load.metrics.record(outcome, duration);
        if let Some(metrics) = &self.metrics {
            metrics.record(outcome);
        }

        has_reached_failure_limit
    }

    /// The time after which a cancelled call counts as a failure.
    fn late_cancel_threshold(&self, now: Instant) -> Duration {
        let is_idle = false;
        let latency = self
            .stats()
            .latency()
            .get(now, is_idle)
            .unwrap_or(LATENCY_DEFAULT);
        LATE_CANCEL_MIN.max(latency * LATE_CANCEL_LATENCY_FACTOR)
    }
}
