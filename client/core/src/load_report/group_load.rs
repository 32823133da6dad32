//! Per-group request accounting.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Buf;
use http::{request, response};
use trimtab_proto::latency::Latencies;
use trimtab_proto::requests::{self, BUCKET_SETS, Status};
use trimtab_proto::v1::{MethodRequests, ResponseSamples};

use crate::load_report::methods::{Key, Methods};
use crate::load_report::samples::{Sample, Sampling};
use crate::load_report::upload::Upload;
use crate::load_report::waits::{Baseline, HangDetector, Waiting};
use crate::metrics::GroupMetrics;
use crate::outcome::Outcome;
use crate::sticky::Bucket;

/// Maximum distinct response samples per report.
const SAMPLES_MAX: usize = 256;

/// Request statistics for one group.
#[derive(Debug)]
pub(crate) struct GroupLoad {
    pub(crate) metrics: GroupMetrics,
    sampling: Arc<Sampling>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// A streaming request stays in flight until its response body completes.
    in_flight: u32,
    last_request_at: Option<Instant>,
    hang_detector: HangDetector,
    /// Whether anything changed since the last report.
    has_changed: bool,
    counts: Counts,
    methods: Methods,
}

/// A group's request counts since the last report.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) requests: u64,
    pub(crate) errors: Errors,
    /// Requests that would have gone to this group had it been reachable.
    pub(crate) unreachable: u64,
    /// Retries and hedges of requests whose first attempt went to another group.
    pub(crate) fallback_requests: u64,
    pub(crate) fallback_errors: u64,
    /// Failed attempts that were retried or hedged.
    pub(crate) retried: u64,
    pub(crate) latency_total: Duration,
    pub(crate) latencies: Latencies,
    /// Keyed by instance ID.
    pub(crate) instances: BTreeMap<Arc<str>, InstanceCounts>,
    pub(crate) samples: Vec<ResponseSamples>,
}

/// The per-instance breakdown of the matching fields in [`Counts`].
#[derive(Debug, Default)]
pub(crate) struct InstanceCounts {
    pub(crate) requests: u64,
    pub(crate) errors: Errors,
    /// Failures that a rate limit could explain.
    pub(crate) overloaded: u64,
    pub(crate) latency_total: Duration,
}

/// Counts of unsuccessful requests, by class.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Errors {
    pub(crate) failed: u64,
    pub(crate) client: u64,
    pub(crate) redirects: u64,
}

/// One group's entry in a load report.
#[derive(Debug, Default)]
pub(crate) struct GroupReport {
    /// The group name, or empty in the entry for requests that found no instance.
    pub(crate) group: Arc<str>,
    /// Whether these requests were routed by a rule.
    pub(crate) by_rule: bool,
    pub(crate) counts: Counts,
    pub(crate) methods: Vec<MethodRequests>,
    /// Time since a request last started or finished, or `None` if there haven't been any.
    pub(crate) last_request_age: Option<Duration>,
    /// All in-flight requests to the group, whether routed by weight or by rule.
    pub(crate) in_flight: u32,
}

/// Accounting state for one in-flight attempt.
#[derive(Debug)]
pub struct InFlightRequest {
    pub(crate) started: Instant,
    /// Time to response headers. Not set if the headers indicated a failure.
    pub(crate) latency: Option<Duration>,
    /// The latest response status, or the reason there was no response.
    pub status: Status,
    /// Response body bytes received so far.
    response_bytes: u64,
    /// Whether the request's final result comes from a retry or hedge, rather than from this
    /// attempt.
    pub is_retried: bool,
    /// Whether consistent hashing chose the endpoint.
    pub(crate) is_hashed: bool,
    key: Key,
    phase: Phase,
    sample: Option<Box<Sample>>,
    upload: Option<Arc<Upload>>,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    /// Waiting for response headers. Holds the request's key in [`HangDetector`].
    Waiting(usize),
    /// The response headers have arrived.
    Responded,
    /// The request hung and was counted as a failure. It must not be counted again when it
    /// completes.
    Counted,
    /// An earlier attempt went to another group.
    Fallback,
}

// === impl GroupLoad ===

impl GroupLoad {
    pub(super) fn new(metrics: GroupMetrics, sampling: Arc<Sampling>) -> Self {
        Self {
            metrics,
            sampling,
            state: Mutex::default(),
        }
    }

    /// Records the start of a request. Must be paired with [`GroupLoad::record_request_end`].
    pub(crate) fn record_request_start(
        &self,
        instance: &Arc<str>,
        request: Option<&request::Parts>,
        bucket: Option<Bucket>,
        follows_weights: bool,
        started: Instant,
    ) -> InFlightRequest {
        let mut state = self.state();
        state.in_flight += 1;
        state.last_request_at = Some(started);
        state.has_changed = true;

        let bucket_set = bucket.map(|bucket| (bucket.number() % u16::from(BUCKET_SETS)) as u8);
        let key = state.methods.acquire_key(request, bucket_set);
        let phase = if follows_weights {
            let instance = Arc::clone(instance);
            Phase::Waiting(state.hang_detector.insert(Waiting {
                started,
                instance,
                key,
                upload: None,
            }))
        } else {
            Phase::Fallback
        };

        InFlightRequest {
            started,
            latency: None,
            status: Status::OK,
            response_bytes: 0,
            is_retried: false,
            is_hashed: false,
            key,
            phase,
            sample: None,
            upload: None,
        }
    }

    pub(crate) fn track_upload(&self, request: &mut InFlightRequest, upload: Arc<Upload>) {
        if let Phase::Waiting(key) = request.phase {
            self.state()
                .hang_detector
                .track_upload(key, Arc::clone(&upload));
        }
        request.upload = Some(upload);
    }

    pub(crate) fn record_response_start(
        &self,
        instance: &str,
        request: &mut InFlightRequest,
        now: Instant,
    ) {
        request.latency = Some(now.saturating_duration_since(request.started));
        if let Phase::Waiting(key) = request.phase {
            let hang_detector = &mut self.state().hang_detector;
            hang_detector.record_response(instance, request.started, now);
            request.phase = if hang_detector.remove(key) {
                Phase::Responded
            } else {
                Phase::Counted
            };
        }
    }

    pub(crate) fn sample_response(
        &self,
        group: &str,
        request: &mut InFlightRequest,
        head: &response::Parts,
        now: Instant,
        random: impl FnOnce() -> f64,
    ) {
        if self.sampling.is_enabled() && matches!(request.phase, Phase::Responded) {
            let state = self.state();
            let method = state.methods.name(request.key);
            request.sample = self
                .sampling
                .start_sample(group, method, head, now, random())
                .map(Box::new);
        }
    }

    pub(crate) fn record_request_end(
        &self,
        instance: &Arc<str>,
        request: &InFlightRequest,
        outcome: Outcome,
        now: Instant,
    ) {
        let sample = self.compare_sample(instance, request, outcome);

        let mut state = self.state();
        if let Some(sample) = sample {
            state.counts.add_sample(sample);
        }
        state.in_flight = state.in_flight.saturating_sub(1);
        state.has_changed = true;
        if outcome != Outcome::NotSent {
            state.last_request_at = Some(now);
        }

        if let Some(status) = state.end(instance, request, outcome, now) {
            let duration = now.saturating_duration_since(request.started);
            let latency = request.latency.unwrap_or(duration);

            let class = status.outcome();
            state.counts.add(Some(instance), status, latency);
            state.counts.retried +=
                u64::from(request.is_retried && class == requests::Outcome::Failure);

            let count = state.methods.record(request.key, status);
            count.latency_micros += latency.as_micros() as u64;
            count.body_micros += duration.saturating_sub(latency).as_micros() as u64;
            count.response_bytes += request.response_bytes;
        }

        state.methods.release_key(request.key);
    }

    /// Compares a sampled response with the control's responses.
    ///
    /// Returns `None` if the response wasn't sampled, wasn't a success or redirect, or has no
    /// baseline yet.
    fn compare_sample(
        &self,
        instance: &str,
        request: &InFlightRequest,
        outcome: Outcome,
    ) -> Option<ResponseSamples> {
        let sample = request.sample.as_ref()?;
        let status = request.final_status(outcome)?;
        let is_healthy_response = matches!(
            status.outcome(),
            requests::Outcome::Success | requests::Outcome::Redirect
        );
        if !is_healthy_response {
            return None;
        }

        let comparison = self.sampling.compare(sample)?;
        Some(ResponseSamples {
            method: sample.method.clone(),
            status: status.number(),
            bucket_set: request.key.bucket_set.map(u32::from),
            instance_id: instance.to_owned(),
            has_fields: comparison.has_fields,
            is_compressed: comparison.is_compressed,
            missing_features: comparison.missing,
            responses: 0,
        })
    }

    /// Records a retry of an attempt that was already counted as a failure.
    pub(crate) fn record_retry(&self) {
        let mut state = self.state();
        state.counts.retried += 1;
        state.has_changed = true;
    }

    /// Records a rule-routed request that none of this group's instances accepted.
    pub(super) fn record_no_instance(&self) {
        let mut state = self.state();
        let key = state.methods.acquire_key(None, None);
        state.record_failure(None, key, Status::NO_INSTANCE);
        state.methods.release_key(key);
    }

    /// Records a request that would have gone to this group had it been reachable.
    pub(crate) fn record_unreachable(&self) {
        let mut state = self.state();
        state.counts.unreachable += 1;
        state.has_changed = true;
    }

    pub(super) fn in_flight(&self) -> u32 {
        self.state().in_flight
    }

    pub(super) fn has_changed(&self) -> bool {
        self.state().has_changed
    }

    pub(super) fn baseline(&self) -> Option<Baseline> {
        self.state().hang_detector.baseline()
    }

    /// Counts hung requests as failures, given the service-wide response time `baseline`.
    pub(super) fn record_hung_requests(&self, baseline: Option<Baseline>, now: Instant) {
        let mut state = self.state();
        for request in state.hang_detector.take_hung(baseline, now) {
            state.record_failure(Some(&request.instance), request.key, Status::TIMEOUT);
        }
        state.hang_detector.rotate_window(now);
    }

    /// Drains the counters into a report.
    ///
    /// `in_flight` is left at 0 for `Loads` to fill in. That field totals weighted and rule-routed
    /// requests, and each `GroupLoad` only tracks one kind.
    pub(super) fn take_report(&self, group: &Arc<str>, by_rule: bool, now: Instant) -> GroupReport {
        let mut state = self.state();
        state.has_changed = false;
        let last_request_at = state.last_request_at;
        GroupReport {
            group: Arc::clone(group),
            counts: std::mem::take(&mut state.counts),
            methods: state.methods.take_report(),
            last_request_age: last_request_at.map(|last| now.saturating_duration_since(last)),
            by_rule,
            in_flight: 0,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// === impl State ===

impl State {
    fn record_failure(&mut self, instance: Option<&Arc<str>>, key: Key, status: Status) {
        self.counts.add(instance, status, Duration::ZERO);
        self.methods.record(key, status);
        self.has_changed = true;
    }

    /// Stops tracking a request and returns the status to count it under.
    ///
    /// Returns `None` if the request was never sent, was already counted, or only counts toward the
    /// fallback totals.
    fn end(
        &mut self,
        instance: &Arc<str>,
        request: &InFlightRequest,
        outcome: Outcome,
        now: Instant,
    ) -> Option<Status> {
        match request.phase {
            Phase::Waiting(key) => {
                if outcome.is_healthy_response() {
                    self.hang_detector
                        .record_response(instance, request.started, now);
                }
                // A hung request was already counted as a failure.
                if !self.hang_detector.remove(key) {
                    return None;
                }
            }
            Phase::Responded => {}
            Phase::Counted => return None,
            Phase::Fallback => {
                let has_failed =
                    request.final_status(outcome)?.outcome() == requests::Outcome::Failure;
                self.counts.fallback_requests += 1;
                self.counts.fallback_errors += u64::from(has_failed);
                self.counts.retried += u64::from(has_failed && request.is_retried);
                return None;
            }
        }

        if let Some(status) = request.final_status(outcome) {
            return Some(status);
        }
        if outcome == Outcome::NotSent {
            return None;
        }

        let is_hung = self
            .hang_detector
            .record_cancellation(instance, request.started, now);
        Some(if is_hung {
            Status::TIMEOUT
        } else {
            Status::CANCELED
        })
    }
}

// === impl InFlightRequest ===

impl InFlightRequest {
    /// Records a chunk of the response body.
    pub fn add_body(&mut self, data: &impl Buf) {
        self.response_bytes += data.remaining() as u64;
        if let Some(sample) = &mut self.sample {
            sample.reader.add(data);
        }
    }

    /// Records that the response body was read to completion.
    pub fn end_body(&mut self) {
        if let Some(sample) = &mut self.sample {
            sample.reader.end();
        }
    }

    /// Replaces a bad outcome with [`Outcome::UploadFailed`] if the request body caused it.
    pub(crate) fn attribute_outcome(&self, outcome: Outcome, now: Instant) -> Outcome {
        let Some(upload) = &self.upload else {
            return outcome;
        };

        let caused_by_upload = match outcome {
            Outcome::Success | Outcome::NotSent | Outcome::UploadFailed => false,
            // Closing a stream after its response has started is routine.
            Outcome::Canceled if self.latency.is_some() => false,
            Outcome::Canceled | Outcome::Abandoned | Outcome::Superseded => {
                upload.caused_delay(self.started, now)
            }
            Outcome::Failure if self.status == Status::TIMEOUT => {
                upload.caused_delay(self.started, now)
            }
            // The server accepted the stream, so an idle request body is normal.
            Outcome::Failure | Outcome::Overloaded if self.latency.is_some() => upload.has_failed(),
            Outcome::Failure
            | Outcome::ClientError
            | Outcome::Reset
            | Outcome::ConnectionLost
            | Outcome::Overloaded => upload.caused_error(now),
        };
        if caused_by_upload {
            Outcome::UploadFailed
        } else {
            outcome
        }
    }

    /// Returns the status to report, or `None` if the request was never sent or was dropped before
    /// a response arrived.
    fn final_status(&self, outcome: Outcome) -> Option<Status> {
        let class = self.status.outcome();
        let has_response = self.latency.is_some();

        let status = match outcome {
            Outcome::Success => self.status,
            Outcome::ClientError if class == requests::Outcome::ClientError => self.status,
            Outcome::ClientError => Status::CLIENT_ERROR,
            Outcome::Failure | Outcome::Reset | Outcome::ConnectionLost | Outcome::Overloaded => {
                self.failure_status(outcome)
            }
            Outcome::UploadFailed => Status::CANCELED,
            Outcome::NotSent | Outcome::Canceled | Outcome::Abandoned | Outcome::Superseded => {
                if !has_response {
                    return None;
                }
                if self.status == Status::OK {
                    Status::STREAM_CLOSED
                } else {
                    self.status
                }
            }
        };
        Some(status)
    }

    /// Returns the status to report for a failed request.
    ///
    /// If the recorded status doesn't indicate a failure, the result describes how the request was
    /// interrupted instead, such as `BROKEN` or `RESET`.
    fn failure_status(&self, outcome: Outcome) -> Status {
        let has_response = self.latency.is_some();
        if self.status.outcome() == requests::Outcome::Failure {
            self.status
        } else if has_response {
            Status::BROKEN
        } else if matches!(outcome, Outcome::Reset | Outcome::ConnectionLost) {
            Status::RESET
        } else {
            Status::ERROR
        }
    }
}

// === impl Counts ===

impl Counts {
    fn add_sample(&mut self, mut sample: ResponseSamples) {
        for entry in &mut self.samples {
            // Look for an entry that matches `sample` in every field except the `responses` count.
            // Copy the entry's count into `sample` so that it doesn't affect `==`.
            sample.responses = entry.responses;
            if *entry == sample {
                entry.responses += 1;
                return;
            }
        }

        if self.samples.len() < SAMPLES_MAX {
            sample.responses = 1;
            self.samples.push(sample);
        }
    }

    fn add(&mut self, instance: Option<&Arc<str>>, status: Status, latency: Duration) {
        let outcome = status.outcome();
        match outcome {
            requests::Outcome::Canceled => return,
            requests::Outcome::Success => {
                self.latency_total += latency;
                self.latencies.record(latency);
            }
            requests::Outcome::Redirect
            | requests::Outcome::ClientError
            | requests::Outcome::Failure => self.errors.add(outcome),
        }
        self.requests += 1;

        if let Some(instance) = instance {
            let counts = self.instances.entry(Arc::clone(instance)).or_default();
            counts.requests += 1;
            counts.errors.add(outcome);
            counts.overloaded += u64::from(status.is_overload());
            if outcome == requests::Outcome::Success {
                counts.latency_total += latency;
            }
        }
    }
}

// === impl Errors ===

impl Errors {
    fn add(&mut self, outcome: requests::Outcome) {
        self.failed += u64::from(outcome == requests::Outcome::Failure);
        self.client += u64::from(outcome == requests::Outcome::ClientError);
        self.redirects += u64::from(outcome == requests::Outcome::Redirect);
    }
}
