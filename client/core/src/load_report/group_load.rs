//! Counts the calls to one group.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use trimtab_proto::latency::Latencies;

use crate::load_report::waits::{Usual, Waiting, Waits};
use crate::metrics::GroupMetrics;
use crate::outcome::Outcome;

/// Calls to one group.
#[derive(Debug)]
pub(crate) struct GroupLoad {
    pub(crate) metrics: GroupMetrics,
    /// Whether the successful calls of each instance are counted too.
    counts_instances: Arc<AtomicBool>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Calls that have started and not ended. A streaming call counts until its response body ends.
    in_flight: u32,
    last_call: Option<Instant>,
    waits: Waits,
    /// Whether anything changed since the last report.
    has_changed: bool,
    counts: Counts,
}

/// Calls to one group since the last report.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) calls: u64,
    pub(crate) errors: Errors,
    pub(crate) unreachable: u64,
    pub(crate) latency_total: Duration,
    pub(crate) latencies: Latencies,
    /// `calls` and `errors` by instance id. Successful calls may be missing.
    pub(crate) instances: BTreeMap<Arc<str>, (u64, Errors)>,
}

/// Calls that did not succeed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Errors {
    pub(crate) failed: u64,
    pub(crate) client: u64,
}

/// The report about one group.
#[derive(Debug, Default)]
pub(crate) struct GroupReport {
    /// Empty for calls that found no instance.
    pub(crate) group: Arc<str>,
    /// Whether rules routed these calls.
    pub(crate) by_rule: bool,
    pub(crate) counts: Counts,
    /// The time since the last call started or ended. `None`: no call yet.
    pub(crate) last_call_age: Option<Duration>,
    /// All calls in flight to the group, whatever routed them.
    pub(crate) in_flight: u32,
}

/// An attempt of a call that has started and not ended.
#[derive(Debug)]
pub struct OpenCall {
    pub(crate) started: Instant,
    /// Whether the headers of a response have arrived that is not a failure.
    pub(crate) has_response: bool,
    phase: Phase,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    /// Has the key of the call in [`Waits`].
    Waiting(usize),
    Answered,
    /// The call does not follow the weights, or it hung and was counted then.
    OnlyInFlight,
}

/// How a call is counted.
#[derive(Clone, Copy, PartialEq)]
enum Counted {
    Success,
    ClientError,
    Failed,
}

// === impl GroupLoad ===

impl GroupLoad {
    pub(super) fn new(metrics: GroupMetrics, counts_instances: Arc<AtomicBool>) -> Self {
        Self {
            metrics,
            counts_instances,
            state: Mutex::default(),
        }
    }

    /// Records the start of a call. [`GroupLoad::call_ended`] must follow.
    pub(crate) fn call_started(
        &self,
        instance: &Arc<str>,
        follows_weights: bool,
        started: Instant,
    ) -> OpenCall {
        let mut state = self.state();
        state.in_flight += 1;
        state.last_call = Some(started);
        state.has_changed = true;
        let phase = if follows_weights {
            let instance = Arc::clone(instance);
            Phase::Waiting(state.waits.insert(Waiting { started, instance }))
        } else {
            Phase::OnlyInFlight
        };
        OpenCall {
            started,
            has_response: false,
            phase,
        }
    }

    pub(crate) fn response_started(&self, instance: &str, call: &mut OpenCall, now: Instant) {
        call.has_response = true;
        if let Phase::Waiting(key) = call.phase {
            let waits = &mut self.state().waits;
            waits.answered(instance, call.started, now);
            call.phase = if waits.remove(key) {
                Phase::Answered
            } else {
                Phase::OnlyInFlight
            };
        }
    }

    pub(crate) fn call_ended(
        &self,
        instance: &Arc<str>,
        call: &OpenCall,
        outcome: Outcome,
        now: Instant,
    ) {
        let mut state = self.state();
        state.in_flight = state.in_flight.saturating_sub(1);
        state.has_changed = true;
        if outcome != Outcome::NotSent {
            state.last_call = Some(now);
        }
        if let Some(counted) = state.end(instance, call, outcome, now) {
            let latency = now.saturating_duration_since(call.started);
            let is_named =
                counted != Counted::Success || self.counts_instances.load(Ordering::Relaxed);
            state
                .counts
                .add(is_named.then_some(instance), counted, latency);
        }
    }

    /// Records a call that the weights gave to this group, while it could not be reached.
    pub(crate) fn call_unreachable(&self) {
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

    pub(super) fn usual(&self) -> Option<Usual> {
        self.state().waits.usual()
    }

    /// Counts the calls that hang as failed. `usual` is what is usual for the service.
    pub(super) fn count_hanging(&self, usual: Option<Usual>, now: Instant) {
        let mut state = self.state();
        for call in state.waits.take_hanging(usual, now) {
            let wait = now.saturating_duration_since(call.started);
            state
                .counts
                .add(Some(&call.instance), Counted::Failed, wait);
            state.has_changed = true;
        }
        state.waits.forget_old(now);
    }

    /// Takes the counts since the last report. It does not set `in_flight`.
    pub(super) fn report(&self, group: &Arc<str>, by_rule: bool, now: Instant) -> GroupReport {
        let mut state = self.state();
        state.has_changed = false;
        let last_call = state.last_call;
        GroupReport {
            group: Arc::clone(group),
            counts: std::mem::take(&mut state.counts),
            last_call_age: last_call.map(|last| now.saturating_duration_since(last)),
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
    /// Ends the wait of a call. Returns how the call is counted, if at all.
    fn end(
        &mut self,
        instance: &Arc<str>,
        call: &OpenCall,
        outcome: Outcome,
        now: Instant,
    ) -> Option<Counted> {
        match call.phase {
            Phase::Waiting(key) => {
                if outcome.is_answer() {
                    self.waits.answered(instance, call.started, now);
                }
                if !self.waits.remove(key) {
                    return None;
                }
            }
            Phase::Answered => {}
            Phase::OnlyInFlight => return None,
        }
        match outcome {
            Outcome::Success => Some(Counted::Success),
            Outcome::ClientError => Some(Counted::ClientError),
            Outcome::Failure | Outcome::ConnectionLost | Outcome::Overloaded => {
                Some(Counted::Failed)
            }
            Outcome::NotSent => None,
            // The caller did not want the rest of a stream.
            _ if call.has_response => Some(Counted::Success),
            // A call that is given up early is no evidence for the release, and none against it.
            Outcome::Overtaken | Outcome::Cancelled | Outcome::Abandoned => {
                let hung = self.waits.give_up(instance, call.started, now);
                hung.then_some(Counted::Failed)
            }
        }
    }
}

// === impl Counts ===

impl Counts {
    /// A call that has not succeeded must have its instance.
    fn add(&mut self, instance: Option<&Arc<str>>, counted: Counted, latency: Duration) {
        self.calls += 1;
        self.latency_total += latency;
        self.latencies.count(latency);
        let Some(instance) = instance else {
            return;
        };
        let (failed, client) = match counted {
            Counted::Success => (0, 0),
            Counted::ClientError => (0, 1),
            Counted::Failed => (1, 0),
        };
        let (calls, of_instance) = self.instances.entry(Arc::clone(instance)).or_default();
        *calls += 1;
        for errors in [&mut self.errors, of_instance] {
            errors.failed += failed;
            errors.client += client;
        }
    }
}
