//! Aggregates request outcomes into load reports for the registry.
//!
//! Each service has one [`Loads`], which holds counters for each of its groups. Endpoints update
//! the counters as attempts start and finish, and each report drains them, so a report covers only
//! the time since the previous one. Requests routed by a rule are counted separately from those
//! routed by weight.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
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

/// Request statistics for a service's groups.
#[derive(Debug)]
pub struct Loads {
    service: Arc<str>,
    groups: Mutex<Groups>,
    /// Requests since the last report for which no instance was available.
    no_instance: AtomicU64,
    sampling: Arc<Sampling>,
}

/// Keyed by group name and how the requests were routed.
type Groups = BTreeMap<(Arc<str>, RoutedBy), Arc<GroupLoad>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RoutedBy {
    Weight,
    Rule,
}

/// The attempt that a request needs an instance for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptKind {
    /// The request hasn't been sent anywhere yet.
    First,
    /// The request was already sent to another instance.
    Retry,
}

/// A guard held while a request waits for an instance.
///
/// If the guard is dropped without [`WaitingRequest::disarm`], the request counts as an error.
/// Requests that were already sent to another instance are exempt.
#[derive(Debug)]
pub struct WaitingRequest<'a> {
    loads: Option<&'a Loads>,
    rule_group: Option<Arc<str>>,
}

// === impl Loads ===

impl Loads {
    /// Creates empty statistics for `service`.
    pub fn new(service: &Arc<str>) -> Self {
        Self {
            service: Arc::clone(service),
            groups: Mutex::default(),
            no_instance: AtomicU64::new(0),
            sampling: Arc::default(),
        }
    }

    pub(crate) fn service(&self) -> &Arc<str> {
        &self.service
    }

    /// Enables response sampling for a rollout of `canary`, or disables it if `canary` is `None`.
    pub(crate) fn set_canary(&self, canary: Option<&Arc<str>>, reads_bodies: bool) {
        self.sampling.set_canary(canary, reads_bodies);
    }

    /// Returns a guard for a request that is waiting for an instance.
    ///
    /// Failing to find an instance is only reported as an error on the first attempt. `rule_group`
    /// is the target of the matching rule, if any.
    pub fn wait(&self, attempt: AttemptKind, rule_group: Option<Arc<str>>) -> WaitingRequest<'_> {
        let loads = match attempt {
            AttemptKind::First => Some(self),
            AttemptKind::Retry => None,
        };
        WaitingRequest { loads, rule_group }
    }

    /// Records a request that no instance accepted, attributing it to `rule_group` if set.
    pub fn record_no_instance(&self, rule_group: Option<&Arc<str>>) {
        if let Some(group) = rule_group {
            self.by_rule(group).record_no_instance();
        } else {
            self.no_instance.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the counters shared by a group's endpoints.
    pub(crate) fn group(&self, name: &Arc<str>) -> Arc<GroupLoad> {
        self.get_or_insert(name, RoutedBy::Weight)
    }

    /// Returns the counters for requests that rules route to a group.
    pub(crate) fn by_rule(&self, name: &Arc<str>) -> Arc<GroupLoad> {
        self.get_or_insert(name, RoutedBy::Rule)
    }

    fn get_or_insert(&self, name: &Arc<str>, routed_by: RoutedBy) -> Arc<GroupLoad> {
        let mut groups = self.groups();
        let load = groups
            .entry((Arc::clone(name), routed_by))
            .or_insert_with(|| {
                let metrics = GroupMetrics::new(&self.service, name);
                // Rule-routed requests aren't representative, so they aren't sampled for canary
                // analysis.
                let sampling = match routed_by {
                    RoutedBy::Weight => Arc::clone(&self.sampling),
                    RoutedBy::Rule => Arc::default(),
                };
                Arc::new(GroupLoad::new(metrics, sampling))
            });
        Arc::clone(load)
    }

    /// Returns the number of in-flight requests for each group that has any.
    pub(crate) fn in_flight(&self) -> Vec<(Arc<str>, u32)> {
        let groups = self.groups();
        let mut counts: Vec<_> = groups
            .keys()
            .map(|(group, _)| (Arc::clone(group), in_flight(&groups, group)))
            .filter(|(_, in_flight)| *in_flight > 0)
            .collect();
        // A group targeted by a rule has two keys, which both produced the same total.
        counts.dedup_by(|(one, _), (other, _)| one == other);
        counts
    }

    /// Drains the counters and returns a report for each group with new activity.
    ///
    /// Set `includes_idle` to also report idle groups, as needed for the first report to a replica.
    /// Groups that no longer have endpoints are removed after their final report.
    pub(crate) fn report(&self, now: Instant, includes_idle: bool) -> Vec<GroupReport> {
        let mut groups = self.groups();
        // Drop a group's counters once they've been reported and no endpoint can update them, which
        // is when this map holds the only reference.
        groups.retain(|_, load| Arc::strong_count(load) > 1 || load.has_changed());

        let baselines: Vec<_> = groups.values().filter_map(|load| load.baseline()).collect();
        let baseline = Baseline::from_groups(&baselines);

        let mut reports = Vec::new();
        for ((group, routed_by), load) in groups.iter() {
            load.record_hung_requests(baseline, now);
            if includes_idle || load.has_changed() {
                let by_rule = *routed_by == RoutedBy::Rule;
                let mut report = load.take_report(group, by_rule, now);
                // Read the in-flight count after `take_report` has cleared `has_changed`. If the
                // count changes concurrently, the flag is set again and triggers another report.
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

/// Returns a group's in-flight requests, whether routed by weight or by rule.
fn in_flight(groups: &Groups, group: &Arc<str>) -> u32 {
    let keys = (Arc::clone(group), RoutedBy::Weight)..=(Arc::clone(group), RoutedBy::Rule);
    groups.range(keys).map(|(_, load)| load.in_flight()).sum()
}

// === impl WaitingRequest ===

impl WaitingRequest<'_> {
    /// Disarms the guard once the request has an instance.
    pub fn disarm(mut self) {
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
