//! Detects hung requests by tracking how long responses normally take.
//!
//! A request is hung if it waits for response headers far longer than the service's baseline. The
//! baseline comes from the group with the most responses, so a slow canary can't raise its own
//! threshold.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use slab::Slab;
use trimtab_proto::latency::Latencies;

use crate::load_report::methods::Key;
use crate::load_report::upload::Upload;

/// Multiple of the baseline at which a request is considered hung.
const HANG_FACTOR: u32 = 4;

/// Minimum wait before an in-flight request can be considered hung.
const HANG_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// Minimum time that an instance must be unresponsive before a canceled request counts as hung.
const UNRESPONSIVE_MIN: Duration = Duration::from_millis(100);

/// The longest that a long poll is assumed to take. This caps how far a pending request that looks
/// like a long poll can raise the response time baseline.
///
/// Also serves as the baseline until the service's first response.
const LONG_POLL_MAX: Duration = Duration::from_secs(30);

/// Minimum number of responses before a group can lower the service's long-poll estimate. A group
/// with fewer responses may simply not have received a long poll yet.
const RESPONSES_MIN: u64 = 100;

/// Window length. The baseline covers the current and previous windows.
const WINDOW: Duration = Duration::from_secs(5 * 60);

/// Tracks a group's response times and the requests still waiting for a response.
#[derive(Debug, Default)]
pub(super) struct HangDetector {
    /// Requests waiting for response headers. An entry becomes `None` once it's counted as hung.
    waiting: Slab<Option<Waiting>>,
    current: ResponseTimes,
    previous: ResponseTimes,
    window_start: Option<Instant>,
    last_response_at: Option<Instant>,
    /// For each instance, the start time of the first request canceled since its last response.
    unresponsive_since: BTreeMap<Arc<str>, Instant>,
    /// The service-wide baseline as of the last report.
    service_baseline: Option<Baseline>,
}

/// A request that is waiting for response headers.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) started: Instant,
    pub(super) instance: Arc<str>,
    pub(super) key: Key,
    pub(super) upload: Option<Arc<Upload>>,
}

#[derive(Debug, Default)]
struct ResponseTimes {
    latencies: Latencies,
    longest: Duration,
}

/// A group's typical response times.
#[derive(Debug, Clone, Copy)]
pub(super) struct Baseline {
    /// Sample size.
    responses: u64,
    median: Duration,
    longest: Duration,
    /// How long the oldest pending request had been waiting at the time of the latest response.
    long_poll: Duration,
}

impl Baseline {
    /// Combines the baselines of a service's groups. Returns `None` if there are none.
    pub(super) fn from_groups(groups: &[Baseline]) -> Option<Baseline> {
        let busiest = *groups.iter().max_by_key(|group| group.responses)?;

        // Use the shortest long-poll estimate across groups, since real long polls appear in every
        // group. The busiest group alone is unreliable: late in a rollout it is the canary, whose
        // hung requests would look like long polls.
        let long_poll = groups
            .iter()
            .filter(|group| group.responses >= RESPONSES_MIN)
            .map(|group| group.long_poll)
            .fold(busiest.long_poll, Duration::min);
        Some(Baseline {
            long_poll,
            ..busiest
        })
    }
}

impl HangDetector {
    /// Starts tracking a request and returns its key for [`HangDetector::remove`].
    pub(super) fn insert(&mut self, request: Waiting) -> usize {
        self.waiting.insert(Some(request))
    }

    pub(super) fn track_upload(&mut self, key: usize, upload: Arc<Upload>) {
        if let Some(Some(request)) = self.waiting.get_mut(key) {
            request.upload = Some(upload);
        }
    }

    /// Stops tracking a request. Returns `false` if [`HangDetector::take_hung`] has already
    /// reported the request as hung.
    pub(super) fn remove(&mut self, key: usize) -> bool {
        self.waiting.try_remove(key).flatten().is_some()
    }

    /// Adds a healthy response to the baseline.
    pub(super) fn record_response(&mut self, instance: &str, started: Instant, now: Instant) {
        let wait = now.saturating_duration_since(started);
        self.current.latencies.record(wait);
        self.current.longest = self.current.longest.max(wait);
        self.last_response_at = Some(now);
        self.unresponsive_since.remove(instance);
    }

    /// Records a request that was canceled before its response. Returns `true` if the request
    /// counts as hung.
    ///
    /// Hedging and short timeouts can cancel every request before it looks hung. The wait is
    /// therefore measured across consecutive canceled requests to the same instance.
    pub(super) fn record_cancellation(
        &mut self,
        instance: &Arc<str>,
        started: Instant,
        now: Instant,
    ) -> bool {
        let baseline = self.service_baseline.or_else(|| self.baseline());
        let median = baseline.map_or(Duration::ZERO, |baseline| baseline.median);
        // Ignore a request that waited less than twice the median latency, since healthy instances
        // often take that long.
        if now.saturating_duration_since(started) < median * HANG_FACTOR / 2 {
            return false;
        }

        let first_canceled = *self
            .unresponsive_since
            .entry(Arc::clone(instance))
            .or_insert(started);
        let since = started.min(first_canceled);
        now.saturating_duration_since(since) >= UNRESPONSIVE_MIN.max(median * HANG_FACTOR)
    }

    /// Returns this group's baseline, or `None` if it has no recent responses.
    pub(super) fn baseline(&self) -> Option<Baseline> {
        let mut latencies = self.current.latencies;
        latencies.merge(&self.previous.latencies);
        let median = latencies.quantile(0.5)?;

        // Estimate how long a long poll takes. If the group keeps responding to other requests
        // while its oldest one is pending, that request may be a long poll rather than hung. The
        // estimate is how long it had been waiting when the group last responded.
        let oldest = self
            .waiting
            .iter()
            .flat_map(|(_, request)| request)
            .map(|request| request.started)
            .min();
        let long_poll = match (self.last_response_at, oldest) {
            (Some(response_at), Some(oldest)) => response_at.saturating_duration_since(oldest),
            _ => Duration::ZERO,
        };

        Some(Baseline {
            responses: latencies.requests(),
            median,
            longest: self.current.longest.max(self.previous.longest),
            long_poll: long_poll.min(LONG_POLL_MAX),
        })
    }

    /// Returns the pending requests that are now considered hung. Each is returned only once.
    ///
    /// `service_baseline` is `None` if the service has no recent responses, in which case the last
    /// known baseline applies.
    pub(super) fn take_hung(
        &mut self,
        service_baseline: Option<Baseline>,
        now: Instant,
    ) -> Vec<Waiting> {
        self.service_baseline = service_baseline.or(self.service_baseline);
        let longest = self.service_baseline.map_or(LONG_POLL_MAX, |baseline| {
            baseline.longest.max(baseline.long_poll)
        });
        let hang_timeout = HANG_TIMEOUT_MIN.max(longest * HANG_FACTOR);

        let is_hung = |request: &mut Waiting| {
            let upload = request.upload.as_ref();
            now.saturating_duration_since(request.started) >= hang_timeout
                && !upload.is_some_and(|upload| upload.caused_delay(request.started, now))
        };
        self.waiting
            .iter_mut()
            .filter_map(|(_, request)| request.take_if(is_hung))
            .collect()
    }

    /// Starts a new window when one is due, discarding data older than the previous window.
    pub(super) fn rotate_window(&mut self, now: Instant) {
        let start = *self.window_start.get_or_insert(now);
        if now.saturating_duration_since(start) >= WINDOW {
            self.window_start = Some(now);
            self.previous = std::mem::take(&mut self.current);
            self.unresponsive_since.retain(|_, since| *since >= start);
        }
    }
}
