//! A service's request totals by instance.
//!
//! Times such as `now` are measured from replica startup.

use std::collections::HashMap;
use std::time::Duration;

use trimtab_load::load::{LOAD_WINDOW, Load, TargetGroup};
use trimtab_load::outliers::RETENTION;
use trimtab_load::totals::InstanceSeries;
use trimtab_proto::internal::v1::LoadTotals;
use trimtab_registry::name::InstanceId;

/// Maximum number of instances to track per service. Those with the latest faults take priority.
const INSTANCES_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct InstanceTotals {
    series: HashMap<(TargetGroup, InstanceId), InstanceSeries>,
    /// When any replica last saw a fault on one of the instances.
    last_fault_at: Option<Duration>,
    /// When idle instances were last dropped.
    pruned_at: Duration,
}

impl InstanceTotals {
    pub(super) fn add(&mut self, now: Duration, instance: (TargetGroup, InstanceId), load: &Load) {
        if load.has_faults() {
            self.record_fault(now);
        }
        if self.series.contains_key(&instance) || self.make_room(now, load) {
            self.series.entry(instance).or_default().add(now, load);
        }
    }

    pub(super) fn record_fault(&mut self, now: Duration) {
        self.last_fault_at = Some(now);
    }

    pub(super) fn retain_groups(&mut self, keep: impl Fn(&TargetGroup) -> bool) {
        self.series.retain(|(group, _), _| keep(group));
    }

    /// Returns the totals of every instance with recent traffic. See [`InstanceSeries::message`].
    pub(super) fn messages(
        &self,
        now: Duration,
        window: Duration,
    ) -> impl Iterator<Item = LoadTotals> {
        self.series
            .iter()
            .filter(move |(_, series)| is_recent(series.last_report_at(), now))
            .map(move |((group, id), series)| LoadTotals {
                group: group.as_ref().map(ToString::to_string).unwrap_or_default(),
                instance_id: id.to_string(),
                ..series.message(now, window)
            })
    }

    /// Returns whether any instance could be an outlier. If not, alarms don't need the totals.
    pub(super) fn has_recent_fault(&self, now: Duration) -> bool {
        self.last_fault_at.is_some_and(|at| is_recent(at, now))
    }

    /// Returns whether there's room to track another instance, whose first report is `load`.
    fn make_room(&mut self, now: Duration, load: &Load) -> bool {
        // A large service always has untracked instances, so don't scan for each of their reports.
        if now >= self.pruned_at + LOAD_WINDOW {
            self.pruned_at = now;
            self.series
                .retain(|_, series| is_recent(series.last_report_at(), now));
        }

        if self.series.len() >= INSTANCES_MAX && load.has_faults() {
            let healthiest = self
                .series
                .iter()
                .min_by_key(|(_, series)| (series.last_fault_at(), series.last_report_at()));
            if let Some(key) = healthiest.map(|(key, _)| key.clone()) {
                self.series.remove(&key);
            }
        }
        self.series.len() < INSTANCES_MAX
    }
}

fn is_recent(at: Duration, now: Duration) -> bool {
    now.saturating_sub(at) < RETENTION
}
