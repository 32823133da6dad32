//! Counts the calls to each group, for load reports to the registry.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

pub use self::group_load::InFlightRequest;
use self::group_load::{Counts, Errors};
pub(crate) use self::group_load::{GroupLoad, GroupReport};
pub use self::upload::Upload;
use crate::load_report::samples::Sampling;
use crate::load_report::waits::Baseline;
use crate::metrics::GroupMetrics;

mod group_load;
mod methods;
mod samples;
#[cfg(test)]
mod tests;
mod upload;
mod waits;

/// Calls to the groups of one service.
#[derive(Debug)]
pub struct Loads {
    service: Arc<str>,
    groups: Mutex<Groups>,
    /// Calls that found no instance since the last report.
    no_instance: AtomicU64,
    counts_instances: Arc<AtomicBool>,
    sampling: Arc<Sampling>,
}

/// The calls by group, and by whether a rule routed them.
type Groups = BTreeMap<(Arc<str>, bool), Arc<GroupLoad>>;

/// A call that waits for its first instance. If it is dropped without an instance, it counts as an
/// error.
#[derive(Debug)]
pub struct WaitingRequest<'a> {
    loads: Option<&'a Loads>,
    rule_group: Option<Arc<str>>,
}

// === impl Loads ===

impl Loads {
    /// Creates counts of a service without calls.
    pub fn new(service: &Arc<str>) -> Self {
        Self {
            service: Arc::clone(service),
            groups: Mutex::default(),
            no_instance: AtomicU64::new(0),
            counts_instances: Arc::default(),
            sampling: Arc::default(),
        }
    }

    pub(crate) fn service(&self) -> &Arc<str> {
        &self.service
    }

    /// Sets whether reports also have the successful calls of each instance.
    pub(crate) fn set_counts_instances(&self, counts: bool) {
        self.counts_instances.store(counts, Ordering::Relaxed);
    }

    /// Sets the canary that a rollout compares with the other groups. Without one, no response is
    /// sampled.
    pub(crate) fn set_canary(&self, canary: Option<&Arc<str>>, reads_bodies: bool) {
        self.sampling.set_canary(canary, reads_bodies);
    }

    /// Records that a call waits for an instance. Set `counts` if the call was not sent to any
    /// instance before: only then is it an error if no instance is found. `rule_group` is set if a
    /// rule routes the call.
    pub fn wait(&self, counts: bool, rule_group: Option<Arc<str>>) -> WaitingRequest<'_> {
        WaitingRequest {
            loads: counts.then_some(self),
            rule_group,
        }
    }

    /// Records a call that no instance accepted. If a rule routed it, it counts for that group.
    pub fn record_no_instance(&self, rule_group: Option<&Arc<str>>) {
        if let Some(group) = rule_group {
            self.by_rule(group).record_no_instance();
        } else {
            self.no_instance.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The counts of a group, shared by its endpoints.
    pub(crate) fn group(&self, name: &Arc<str>) -> Arc<GroupLoad> {
        let by_rule = false;
        self.load(name, by_rule)
    }

    /// The counts of the calls that rules send to a group.
    pub(crate) fn by_rule(&self, name: &Arc<str>) -> Arc<GroupLoad> {
        let by_rule = true;
        self.load(name, by_rule)
    }

    fn load(&self, name: &Arc<str>, by_rule: bool) -> Arc<GroupLoad> {
        let mut groups = self.groups();
        let load = groups
            .entry((Arc::clone(name), by_rule))
            .or_insert_with(|| {
                let metrics = GroupMetrics::new(&self.service, name);
                // The calls of a rule differ from the others, so a rollout does not judge them.
                let sampling = if by_rule {
                    Arc::default()
                } else {
                    Arc::clone(&self.sampling)
                };
                Arc::new(GroupLoad::new(
                    metrics,
                    Arc::clone(&self.counts_instances),
                    sampling,
                ))
            });
        Arc::clone(load)
    }

    /// The number of calls in flight to each group, without groups that have none.
    pub(crate) fn in_flight(&self) -> Vec<(Arc<str>, u32)> {
        let groups = self.groups();
        let mut counts: Vec<_> = groups
            .keys()
            .map(|(group, _)| (Arc::clone(group), in_flight(&groups, group)))
            .filter(|(_, in_flight)| *in_flight > 0)
            .collect();
        // A group has a second key if rules route calls to it. Both keys gave the same total.
        counts.dedup_by(|(one, _), (other, _)| one == other);
        counts
    }

    /// Returns the calls since the last report. With `all`, it includes unchanged groups, for a
    /// replica that has no report yet. Removes groups without endpoints after their last report.
    pub(crate) fn report(&self, now: Instant, all: bool) -> Vec<GroupReport> {
        let mut groups = self.groups();
        // Endpoints share the counts of their group. Counts that only this map holds can get no
        // more calls, so they are removed once they are reported.
        groups.retain(|_, load| Arc::strong_count(load) > 1 || load.has_changed());

        let baselines: Vec<_> = groups.values().filter_map(|load| load.baseline()).collect();
        let baseline = Baseline::from_groups(&baselines);

        let mut reports = Vec::new();
        for ((group, by_rule), load) in groups.iter() {
            load.count_hanging(baseline, now);
            if all || load.has_changed() {
                let mut report = load.report(group, *by_rule, now);
                // This is read after `report`, so that a later change causes another report.
                report.in_flight = in_flight(&groups, group);
                reports.push(report);
            }
        }

        let requests = self.no_instance.swap(0, Ordering::Relaxed);
        if requests > 0 {
            reports.push(GroupReport {
                counts: Counts {
                    requests,
                    errors: Errors {
                        failed: requests,
                        ..Errors::default()
                    },
                    ..Counts::default()
                },
                ..GroupReport::default()
            });
        }

        reports
    }

    fn groups(&self) -> MutexGuard<'_, Groups> {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// All calls in flight to a group.
fn in_flight(groups: &Groups, group: &Arc<str>) -> u32 {
    let both = groups.range((Arc::clone(group), false)..=(Arc::clone(group), true));
    both.map(|(_, load)| load.in_flight()).sum()
}

// === impl WaitingRequest ===

impl WaitingRequest<'_> {
    /// Call it when the call has an instance.
    pub fn found(mut self) {
        self.loads = None;
    }
}

impl Drop for WaitingRequest<'_> {
    fn drop(&mut self) {
        if let Some(loads) = self.loads {
            loads.record_no_instance(self.rule_group.as_ref());
        }
    }
}
