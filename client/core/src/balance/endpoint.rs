//! Per-instance state in a caller: registry data, a connection and request statistics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{request, response};
use trimtab_proto::requests;

use crate::balance::endpoint_stats::{ConnectionState, EndpointStats};
use crate::load_report::{GroupLoad, InFlightRequest, Upload};
use crate::metrics::RequestCounters;
use crate::outcome::Outcome;
use crate::sticky::Bucket;
use crate::view::InstanceStatus;

/// How long a canceled request must have waited for outlier detection to count it as a failure, as
/// a multiple of the endpoint's average latency. A request canceled that late probably hit the
/// application's timeout.
const LATE_CANCEL_LATENCY_FACTOR: u32 = 8;

/// Requests canceled sooner than this never count as failures.
const LATE_CANCEL_MIN: Duration = Duration::from_millis(100);

/// Latency assumed for an endpoint that hasn't responded yet.
const LATENCY_DEFAULT: Duration = Duration::from_millis(125);

/// The interface that the load balancer needs from a connection.
pub trait Connection {
    /// Returns the address as `host:port`.
    fn address(&self) -> &Arc<str>;
    /// Returns the connection's state and request statistics.
    fn stats(&self) -> &Arc<EndpointStats>;
    /// Returns the connection state.
    fn state(&self) -> ConnectionState {
        self.stats().state()
    }
    /// Skips any remaining backoff and tries to connect immediately.
    fn retry_now(&self);
    /// Stops accepting requests, and closes the connection once in-flight requests complete.
    fn close(&self);
}

/// An instance from the latest view, paired with its connection.
///
/// Endpoints are rebuilt for each view, but their connections are reused.
#[derive(Debug)]
pub struct Endpoint<C> {
    /// The instance ID, which is unique within the service.
    pub id: Arc<str>,
    /// Hash of the instance ID, stable across processes.
    pub(crate) id_hash: u64,
    /// The group (release) that the instance belongs to.
    pub group: Arc<str>,
    /// The instance's zone, or empty if unknown.
    pub zone: Arc<str>,
    pub(crate) status: InstanceStatus,
    /// The metadata that the instance registered with.
    pub metadata: Arc<BTreeMap<String, String>>,
    /// The identity expected in the instance's certificate, or `None` if it serves plaintext.
    pub tls_identity: Option<Arc<str>>,
    /// The connection to the instance's address.
    pub connection: Arc<C>,
    pub(crate) group_load: Arc<GroupLoad>,
    /// Request counters for this instance, if per-instance metrics are enabled.
    pub(crate) metrics: Option<RequestCounters>,
}

/// How an endpoint was picked.
#[derive(Debug, Clone, Copy)]
pub struct PickContext {
    /// The revision of the view that was used.
    pub revision: u64,
    /// When the attempt started.
    pub started: Instant,
    /// The request's bucket, if it's sticky.
    pub bucket: Option<Bucket>,
    /// Whether this attempt goes to the same group as the request's first attempt.
    ///
    /// Canary analysis excludes a retry or hedge that switched groups. Its request already had
    /// trouble on another release, so counting it would bias the comparison.
    pub follows_weights: bool,
    /// Whether consistent hashing chose the endpoint, based on the request's key.
    pub is_hashed: bool,
}

impl<C> Endpoint<C> {
    /// Returns a copy of this endpoint that records its requests in `group_load`.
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
    /// Returns the connection's state and request statistics.
    pub fn stats(&self) -> &Arc<EndpointStats> {
        self.connection.stats()
    }

    /// Returns `true` if the instance is registered but not ready.
    pub fn is_starting(&self) -> bool {
        self.status == InstanceStatus::Starting
    }

    /// Returns `true` if outlier detection has ejected the endpoint.
    pub fn is_ejected(&self) -> bool {
        self.stats().outliers.is_ejected()
    }

    /// Records the start of a request. Must be paired with [`Endpoint::record_request_end`].
    pub fn record_request_start(
        &self,
        request: Option<&request::Parts>,
        context: PickContext,
    ) -> InFlightRequest {
        self.stats().record_request_start();
        let mut in_flight = self.group_load.record_request_start(
            &self.id,
            request,
            context.bucket,
            context.follows_weights,
            context.started,
        );
        in_flight.is_hashed = context.is_hashed;
        in_flight
    }

    /// Tracks an attempt's streamed request body, so that a slow or failed upload isn't blamed on
    /// the endpoint.
    pub fn track_upload(&self, request: &mut InFlightRequest, upload: Arc<Upload>) {
        self.group_load.track_upload(request, upload);
    }

    /// Records a retry of an attempt that was already counted as a failure.
    pub fn record_retry(&self) {
        self.group_load.record_retry();
    }

    /// Records the request's latency when its response headers arrive.
    ///
    /// Don't call this for a response that counts as an endpoint failure. Time spent streaming the
    /// body is excluded, since it depends on the request.
    pub fn record_response_start(&self, request: &mut InFlightRequest, now: Instant) {
        self.group_load
            .record_response_start(&self.id, request, now);
        let latency = now.saturating_duration_since(request.started);
        self.stats().latency().record(now, latency);
    }

    /// Offers a response to the sampler that collects response features during a rollout.
    ///
    /// Call this after [`Endpoint::record_response_start`]. `random` must return a number
    /// from 0 to 1.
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

    /// Records a request's outcome. Call this exactly once per request.
    ///
    /// Returns `true` if the endpoint just reached the consecutive failure limit, in which case
    /// [`EndpointSet::tick`](crate::balance::endpoint_set::EndpointSet::tick) should run soon to
    /// eject it.
    #[must_use = "the endpoint may need to be ejected"]
    pub fn record_request_end(
        &self,
        request: &InFlightRequest,
        outcome: Outcome,
        now: Instant,
    ) -> bool {
        let outcome = request.attribute_outcome(outcome, now);
        let stats = self.stats();
        stats.record_request_end();
        self.group_load
            .record_request_end(&self.id, request, outcome, now);
        if outcome == Outcome::NotSent {
            return false;
        }

        let has_response = request.latency.is_some();
        let duration = now.saturating_duration_since(request.started);
        let was_dropped_late = matches!(outcome, Outcome::Canceled | Outcome::Abandoned)
            && !has_response
            && duration >= self.late_cancel_threshold();
        let outcome_for_ejection = if was_dropped_late && outcome == Outcome::Canceled {
            Outcome::Failure
        } else {
            outcome
        };
        let has_reached_failure_limit = stats.outliers.record(outcome_for_ejection);

        // `record_response_start` already recorded the latency of requests that got a response.
        if !has_response {
            match outcome {
                Outcome::Success => stats.latency().record(now, duration),
                Outcome::Canceled | Outcome::Abandoned | Outcome::UploadFailed => {}
                _ => stats.latency().record_failure(now, duration),
            }
        }

        // An end user who picks the key also picks the endpoint, and could drive traffic off it.
        if !request.is_hashed {
            if was_dropped_late {
                stats.error_rate.record(now, true);
            } else if let Some(is_error) = is_error(request, outcome) {
                stats.error_rate.record(now, is_error);
            }
        }

        self.group_load.metrics.record(outcome, duration);
        if let Some(metrics) = &self.metrics {
            metrics.record(outcome);
        }

        has_reached_failure_limit
    }

    /// Returns how long a request must have waited for its cancellation to count as a failure.
    fn late_cancel_threshold(&self) -> Duration {
        let latency = self.stats().latency().get().unwrap_or(LATENCY_DEFAULT);
        LATE_CANCEL_MIN.max(latency * LATE_CANCEL_LATENCY_FACTOR)
    }
}

/// Returns whether a request raises its endpoint's error rate, or `None` if it has no result.
///
/// It doesn't matter whose fault an error is. Those that callers provoke are spread across all
/// endpoints, so they cancel out when two are compared.
fn is_error(request: &InFlightRequest, outcome: Outcome) -> Option<bool> {
    match outcome {
        Outcome::NotSent | Outcome::Abandoned => None,
        Outcome::Canceled if request.latency.is_none() => None,
        Outcome::Success | Outcome::Canceled => {
            Some(request.status.outcome() == requests::Outcome::Redirect)
        }
        Outcome::ClientError
        | Outcome::Failure
        | Outcome::Reset
        | Outcome::ConnectionLost
        | Outcome::Overloaded
        | Outcome::Superseded
        | Outcome::UploadFailed => Some(true),
    }
}
