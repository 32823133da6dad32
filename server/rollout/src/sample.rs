//! What callers reported about a canary and its control in one interval.

use std::slice;
use std::time::Duration;

use trimtab_load::load::Load;
use trimtab_load::service_load::ServiceLoad;
use trimtab_load::table::{Sums, Table};
use trimtab_proto::calls::Outcome;
use trimtab_registry::name::{GroupName, InstanceId};
use trimtab_registry::rollout::Canary;

/// The calls to one service in one interval.
#[derive(Debug)]
pub(crate) struct Interval<'a> {
    pub(crate) canary: Sample<'a>,
    pub(crate) control: Sample<'a>,
    /// The calls that found no instance of any group.
    pub(crate) no_instance: u64,
}

/// The calls to one side of a rollout.
#[derive(Debug, Default)]
pub(crate) struct Sample<'a> {
    pub(crate) load: Load,
    /// Only some callers report it.
    pub(crate) table: Table,
    /// Successful calls may be missing.
    pub(crate) instances: Vec<(&'a InstanceId, Load)>,
    /// Of the callers that reported faults. Empty without TLS.
    pub(crate) identities: Vec<(&'a String, &'a Load)>,
}

impl<'a> Interval<'a> {
    pub(crate) fn of(service: &'a ServiceLoad, canary: &Canary) -> Self {
        Self {
            canary: Sample::of(service, slice::from_ref(&canary.group)),
            control: Sample::of(service, &canary.controls),
            no_instance: service.groups.get(&None).map_or(0, |load| load.calls),
        }
    }

    pub(crate) fn calls(&self) -> u64 {
        self.canary.load.calls + self.control.load.calls + self.no_instance
    }
}

impl<'a> Sample<'a> {
    /// The mean latency, without the set of sticky users that raises it most.
    pub(crate) fn mean_latency(&self) -> Option<Duration> {
        let all: Sums = self.table.rows().filter(|row| row.is_success()).sum();
        let sets = self
            .table
            .by_set(Outcome::Success)
            .into_iter()
            .filter(|set| set.calls > 0);
        let without = sets.filter_map(|set| {
            all.micros
                .wrapping_sub(set.micros)
                .checked_div(all.calls.wrapping_sub(set.calls))
        });
        Some(
            without
                .map(Duration::from_micros)
                .fold(self.load.mean_latency()?, Duration::min),
        )
    }

    fn of(service: &'a ServiceLoad, groups: &[GroupName]) -> Self {
        let mut sample = Self::default();
        for group in groups {
            let called = Some(group.clone());
            sample.load = sample
                .load
                .merge(service.groups.get(&called).copied().unwrap_or_default());
            sample.instances.extend(
                service
                    .instances
                    .get(group)
                    .into_iter()
                    .flatten()
                    .map(|(id, load)| (id, *load)),
            );
            if let Some(table) = service.tables.get(&called) {
                sample.table.merge(table);
            }
            let identities = service.identities.iter();
            sample
                .identities
                .extend(identities.filter_map(|(name, loads)| Some((name, loads.get(&called)?))));
        }
        sample
    }
}
