//! How long calls wait for their response headers, and which of them wait too long.
//!
//! A call hangs if it waits far longer than is usual for the service. The group that has answered
//! most calls sets what is usual, so a canary cannot set its own limit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use slab::Slab;
use trimtab_proto::latency::Latencies;

use crate::load_report::methods::Key;
use crate::load_report::upload::Upload;

/// A wait is far longer than usual if it is this many times as long.
const HANG_FACTOR: u32 = 4;

/// A call that still waits never hangs before this time.
const HANG_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// A call that is given up does not hang if its instance was silent for less than this time.
const UNRESPONSIVE_MIN: Duration = Duration::from_millis(100);

/// A call without an answer may be a long poll. Its wait counts as usual up to this time. This is
/// also the longest usual wait of a service that has not answered yet.
const LONG_POLL: Duration = Duration::from_secs(30);

/// A group needs this many answers before it can lower the wait that counts as a long poll. With
/// fewer, it may have had no long poll by chance.
const RESPONSES_MIN: u64 = 100;

/// Answers are remembered for one to two times this period.
const PERIOD: Duration = Duration::from_secs(5 * 60);

/// The waits of the calls to one group.
#[derive(Debug, Default)]
pub(super) struct HangDetector {
    /// The calls without response headers. An entry is `None` if its call was already counted as
    /// failed.
    waiting: Slab<Option<Waiting>>,
    current: ResponseTimes,
    previous: ResponseTimes,
    period_start: Option<Instant>,
    last_response: Option<Instant>,
    /// The start of the first call to each instance that was given up since its last answer.
    unresponsive_since: BTreeMap<Arc<str>, Instant>,
    /// What was usual for the service at the last report.
    service_baseline: Option<Baseline>,
}

/// A call without response headers.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) started: Instant,
    pub(super) instance: Arc<str>,
    pub(super) key: Key,
    pub(super) upload: Option<Arc<Upload>>,
}

#[derive(Debug, Default)]
struct ResponseTimes {
    waits: Latencies,
    longest: Duration,
}

/// The usual waits of a group.
#[derive(Debug, Clone, Copy)]
pub(super) struct Baseline {
    /// The number of answers that these times come from.
    responses: u64,
    median: Duration,
    longest: Duration,
    /// How long the group's oldest call has waited while other calls were answered.
    long_poll: Duration,
}

impl Baseline {
    /// Combines the baselines of a service's groups. Returns `None` if there are none.
    pub(super) fn from_groups(groups: &[Baseline]) -> Option<Baseline> {
        let main = *groups.iter().max_by_key(|group| group.responses)?;

        // Late in a rollout the canary has most answers, and its calls that hang look like long
        // polls. Real long polls would show in the other groups too, so the shortest such wait of
        // any group is used.
        let others = groups
            .iter()
            .filter(|group| group.responses >= RESPONSES_MIN);
        let long_poll = others.fold(main.long_poll, |least, group| least.min(group.long_poll));
        Some(Baseline { long_poll, ..main })
    }
}

impl HangDetector {
    /// Adds a call. Returns its key for [`HangDetector::remove`].
    pub(super) fn insert(&mut self, request: Waiting) -> usize {
        self.waiting.insert(Some(request))
    }

    pub(super) fn track_upload(&mut self, key: usize, upload: Arc<Upload>) {
        if let Some(Some(request)) = self.waiting.get_mut(key) {
            request.upload = Some(upload);
        }
    }

    /// Removes a call. Returns `false` if [`HangDetector::take_hanging`] has already returned the call.
    pub(super) fn remove(&mut self, key: usize) -> bool {
        self.waiting.try_remove(key).flatten().is_some()
    }

    /// Records a response that is not a failure.
    pub(super) fn record_response(&mut self, instance: &str, started: Instant, now: Instant) {
        let wait = now.saturating_duration_since(started);
        self.current.waits.count(wait);
        self.current.longest = self.current.longest.max(wait);
        self.last_response = Some(now);
        self.unresponsive_since.remove(instance);
    }

    /// Records that a call was given up without a response. Returns whether it hung.
    ///
    /// Hedges and short timeouts end each call early. So the silence of the instance is measured
    /// across consecutive calls.
    pub(super) fn record_cancellation(
        &mut self,
        instance: &Arc<str>,
        started: Instant,
        now: Instant,
    ) -> bool {
        let baseline = self.service_baseline.or_else(|| self.baseline());
        let median = baseline.map_or(Duration::ZERO, |baseline| baseline.median);
        // A call that was given up within twice the median wait says nothing about the instance,
        // because a healthy instance often needs that long.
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

    /// The usual waits of this group. `None` without recent answers.
    pub(super) fn baseline(&self) -> Option<Baseline> {
        let mut waits = self.current.waits;
        waits.add(&self.previous.waits);
        let median = waits.quantile(0.5)?;

        // If the group has answered other calls while its oldest call waited, that call may be a
        // long poll. Its wait up to the last answer then counts as usual.
        let oldest = self
            .waiting
            .iter()
            .flat_map(|(_, request)| request)
            .map(|request| request.started)
            .min();
        let long_poll = match (self.last_response, oldest) {
            (Some(response_at), Some(oldest)) => response_at.saturating_duration_since(oldest),
            _ => Duration::ZERO,
        };

        Some(Baseline {
            responses: waits.requests(),
            median,
            longest: self.current.longest.max(self.previous.longest),
            long_poll: long_poll.min(LONG_POLL),
        })
    }

    /// Returns the calls that still wait and hang, each of them once. `service_baseline` has the
    /// usual waits of the service now, if it has recent answers.
    pub(super) fn take_hanging(
        &mut self,
        service_baseline: Option<Baseline>,
        now: Instant,
    ) -> Vec<Waiting> {
        self.service_baseline = service_baseline.or(self.service_baseline);
        let longest = self.service_baseline.map_or(LONG_POLL, |baseline| {
            baseline.longest.max(baseline.long_poll)
        });
        let hang_timeout = HANG_TIMEOUT_MIN.max(longest * HANG_FACTOR);

        let is_hanging = |request: &mut Waiting| {
            let upload = request.upload.as_ref();
            now.saturating_duration_since(request.started) >= hang_timeout
                && !upload.is_some_and(|upload| upload.caused_delay(request.started, now))
        };
        self.waiting
            .iter_mut()
            .filter_map(|(_, request)| request.take_if(is_hanging))
            .collect()
    }

    /// Forgets what is older than the previous period.
    pub(super) fn rotate_window(&mut self, now: Instant) {
        let start = *self.period_start.get_or_insert(now);
        if now.saturating_duration_since(start) >= PERIOD {
            self.period_start = Some(now);
            self.previous = std::mem::take(&mut self.current);
            self.unresponsive_since.retain(|_, since| *since >= start);
        }
    }
}
