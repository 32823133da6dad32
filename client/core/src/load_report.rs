//! Counts the calls to each group, for load reports to the registry.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use trimtab_proto::latency::{BUCKETS, bucket};

use crate::metrics::GroupMetrics;

/// Calls to the groups of one service.
#[derive(Debug)]
pub struct Loads {
    service: Arc<str>,
    groups: Mutex<BTreeMap<Arc<str>, Arc<GroupLoad>>>,
    /// Calls that found no instance since the last report.
    no_instance: AtomicU64,
}

/// Calls to one group.
#[derive(Debug)]
pub(crate) struct GroupLoad {
    pub(crate) metrics: GroupMetrics,
    counts: Mutex<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    /// Calls that have started and not ended. A streaming call counts until its response body ends.
    in_flight: u32,
    last_call: Option<Instant>,
    /// Whether anything changed since the last report. The fields below also count from the last
    /// report.
    has_changed: bool,
    errors: u64,
    latency_total: Duration,
    /// Calls that ended, by latency.
    latencies: [u32; BUCKETS],
    instance_errors: BTreeMap<Arc<str>, u64>,
}

/// Calls to one group since the last report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct GroupReport {
    /// Empty for calls that found no instance.
    pub(crate) group: Arc<str>,
    pub(crate) calls: u64,
    pub(crate) errors: u64,
    pub(crate) latency_total: Duration,
    /// Calls by latency bucket, without the zeros at the end.
    pub(crate) latencies: Vec<u32>,
    /// The time since the last call started or ended. `None`: no call yet.
    pub(crate) last_call_age: Option<Duration>,
    pub(crate) in_flight: u32,
}

/// A call that waits for its first instance. If it is dropped without an instance, it counts as an
/// error.
#[derive(Debug)]
pub struct WaitingCall<'a>(Option<&'a Loads>);

// === impl Loads ===

impl Loads {
    /// Creates counts of a service without calls.
    pub fn new(service: &Arc<str>) -> Self {
        Self {
            service: Arc::clone(service),
            groups: Mutex::default(),
            no_instance: AtomicU64::new(0),
        }
    }

    pub(crate) fn service(&self) -> &Arc<str> {
        &self.service
    }

    /// Records that a call waits for an instance. `is_first`: the call was not sent to any instance
    /// before.
    pub fn wait(&self, is_first: bool) -> WaitingCall<'_> {
        WaitingCall(is_first.then_some(self))
    }

    /// The counts of a group, shared by its endpoints.
    pub(crate) fn group(&self, name: &Arc<str>) -> Arc<GroupLoad> {
        let mut groups = self.groups();
        let load = groups.entry(Arc::clone(name)).or_insert_with(|| {
            Arc::new(GroupLoad {
                metrics: GroupMetrics::new(&self.service, name),
                counts: Mutex::default(),
            })
        });
        Arc::clone(load)
    }

    /// The number of calls in flight to each group, without groups that have none.
    pub(crate) fn in_flight(&self) -> Vec<(Arc<str>, u32)> {
        let groups = self.groups();
        let counts = groups.iter();
        let counts = counts.map(|(group, load)| (Arc::clone(group), load.counts().in_flight));
        counts.filter(|(_, in_flight)| *in_flight > 0).collect()
    }

    /// Returns the calls since the last report. With `all`, it includes unchanged groups, for a
    /// replica that has no report yet. Removes groups without endpoints after their last report.
    pub(crate) fn report(&self, now: Instant, all: bool) -> Vec<GroupReport> {
        let mut groups = self.groups();
        groups.retain(|_, load| Arc::strong_count(load) > 1 || load.counts().has_changed);
        let changed = groups
            .iter()
            .filter(|(_, load)| all || load.counts().has_changed);
        let reports = changed.map(|(group, load)| load.counts().report(group, now));
        let no_instance = self.no_instance.swap(0, Ordering::Relaxed);
        let no_instance = (no_instance > 0).then(|| GroupReport {
            calls: no_instance,
            errors: no_instance,
            ..GroupReport::default()
        });
        reports.chain(no_instance).collect()
    }

    /// The number of failed calls to each instance since the last call of this function.
    pub(crate) fn take_instance_errors(&self) -> Vec<(Arc<str>, u64)> {
        let groups = self.groups();
        let errors = groups.values();
        let errors = errors.flat_map(|load| std::mem::take(&mut load.counts().instance_errors));
        errors.collect()
    }

    fn groups(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, Arc<GroupLoad>>> {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// === impl GroupLoad ===

impl GroupLoad {
    /// Records the start of a call. [`GroupLoad::call_ended`] or [`GroupLoad::call_not_sent`] must
    /// follow.
    pub(crate) fn call_started(&self, now: Instant) {
        let mut counts = self.counts();
        counts.in_flight += 1;
        counts.last_call = Some(now);
        counts.has_changed = true;
    }

    pub(crate) fn call_not_sent(&self) {
        let mut counts = self.counts();
        counts.in_flight = counts.in_flight.saturating_sub(1);
        counts.has_changed = true;
    }

    /// `failed` is the id of the instance if it failed the call.
    pub(crate) fn call_ended(&self, now: Instant, latency: Duration, failed: Option<&Arc<str>>) {
        let mut counts = self.counts();
        counts.in_flight = counts.in_flight.saturating_sub(1);
        counts.last_call = Some(now);
        counts.has_changed = true;
        counts.latency_total += latency;
        if let Some(calls) = counts.latencies.get_mut(bucket(latency)) {
            *calls += 1;
        }
        if let Some(instance) = failed {
            counts.errors += 1;
            let errors = counts.instance_errors.entry(Arc::clone(instance));
            *errors.or_default() += 1;
        }
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// === impl Counts ===

impl Counts {
    fn report(&mut self, group: &Arc<str>, now: Instant) -> GroupReport {
        let last_used = self.latencies.iter().rposition(|calls| *calls > 0);
        let latencies = &self.latencies[..last_used.map_or(0, |last| last + 1)];
        let report = GroupReport {
            group: Arc::clone(group),
            calls: latencies.iter().copied().map(u64::from).sum(),
            errors: self.errors,
            latency_total: self.latency_total,
            latencies: latencies.to_vec(),
            last_call_age: (self.last_call).map(|last| now.saturating_duration_since(last)),
            in_flight: self.in_flight,
        };
        *self = Self {
            in_flight: self.in_flight,
            last_call: self.last_call,
            instance_errors: std::mem::take(&mut self.instance_errors),
            ..Self::default()
        };
        report
    }
}

// === impl WaitingCall ===

impl WaitingCall<'_> {
    /// Call it when the call has an instance.
    pub fn found(mut self) {
        self.0 = None;
    }
}

impl Drop for WaitingCall<'_> {
    fn drop(&mut self) {
        if let Some(loads) = self.0 {
            loads.no_instance.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    #[test]
    fn reports_have_the_calls_since_the_last_report() {
        let (loads, begun) = (Loads::new(&"catalog".into()), Instant::now());
        let v1 = loads.group(&"v1".into());
        let _v2 = loads.group(&"v2".into());
        v1.call_started(begun);
        v1.call_ended(begun + ms(30), ms(30), Some(&"i1".into()));

        let now = begun + ms(530);
        let first = loads.report(now, false);
        assert_eq!(first.len(), 1, "v2 was not called");
        assert_eq!((first[0].calls, first[0].errors), (1, 1));
        assert_eq!(first[0].latency_total, ms(30));
        assert_eq!(first[0].latencies.len(), bucket(ms(30)) + 1);
        assert_eq!(first[0].latencies.last(), Some(&1));
        assert_eq!(first[0].last_call_age, Some(ms(500)));
        assert!(loads.report(now, false).is_empty());
        assert_eq!(loads.take_instance_errors(), [("i1".into(), 1)]);

        v1.call_started(now);
        assert_eq!(loads.in_flight(), [("v1".into(), 1)]);
        assert_eq!(loads.report(now, false)[0].in_flight, 1);
        v1.call_not_sent();
        let ended = loads.report(now, false);
        assert_eq!((ended[0].in_flight, ended[0].calls), (0, 0));
        assert!(loads.in_flight().is_empty());

        let all = loads.report(now, true);
        assert_eq!(all.len(), 2);
        assert_eq!((all[0].calls, all[1].last_call_age), (0, None));
    }

    #[test]
    fn call_that_ends_without_instance_is_reported_once() {
        let (loads, now) = (Loads::new(&"catalog".into()), Instant::now());
        loads.wait(true).found();
        drop(loads.wait(false));
        assert!(loads.report(now, false).is_empty());
        drop(loads.wait(true));
        let report = &loads.report(now, false)[0];
        let counts = (&*report.group, report.calls, report.errors);
        assert_eq!(counts, ("", 1, 1));
        assert!(loads.report(now, true).is_empty());
    }

    #[test]
    fn group_without_endpoints_is_forgotten_after_its_last_report() {
        let (loads, now) = (Loads::new(&"catalog".into()), Instant::now());
        let group = loads.group(&"v1".into());
        group.call_started(now);
        group.call_ended(now, Duration::ZERO, None);
        drop(group);
        assert_eq!(loads.report(now, true).len(), 1);
        assert!(loads.report(now, true).is_empty());
    }
}
