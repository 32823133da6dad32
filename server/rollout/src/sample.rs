//! What callers reported about a canary and its control in one interval.

use std::slice;
use std::time::Duration;

use trimtab_load::load::Load;
use trimtab_load::service_load::ServiceLoad;
use trimtab_load::table::{Sums, Table};
use trimtab_proto::calls::{Outcome, Status};
use trimtab_proto::latency::Latencies;
use trimtab_registry::name::{GroupName, InstanceId};
use trimtab_registry::rollout::Canary;

/// The calls to one service in one interval.
#[derive(Debug, Default)]
pub(crate) struct Interval<'a> {
    pub(crate) canary: Sample<'a>,
    pub(crate) control: Sample<'a>,
    /// The calls that found no instance of any group.
    pub(crate) no_instance: u64,
    pub(crate) source: Source,
    /// With [`Source::Both`]: the same calls as the instances count them.
    pub(crate) served: Option<Box<Interval<'a>>>,
}

/// Where the calls of an interval come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, PartialOrd)]
pub(crate) enum Source {
    #[default]
    Callers,
    /// Callers count calls and failures, as gRPC clients do. The table is that of the instances.
    Both,
    Instances,
}

/// The calls to one side of a rollout.
#[derive(Debug, Default)]
pub(crate) struct Sample<'a> {
    pub(crate) load: Load,
    /// Only some callers report it.
    pub(crate) table: Table,
    /// Successful calls may be missing.
    pub(crate) instances: Vec<(InstanceId, Load)>,
    /// Of the callers that reported faults. Empty without TLS.
    pub(crate) identities: Vec<(&'a String, &'a Load)>,
}

impl<'a> Interval<'a> {
    pub(crate) fn of(service: &'a ServiceLoad, canary: &Canary) -> Self {
        Self {
            canary: Sample::of(service, slice::from_ref(&canary.group)),
            control: Sample::of(service, &canary.controls),
            no_instance: service.groups.get(&None).map_or(0, |load| load.calls),
            ..Self::default()
        }
    }

    /// Takes the figures of the instances. What only callers can see stays.
    pub(crate) fn use_served(&mut self, source: Source, served: [Sample<'a>; 2]) {
        self.source = source;
        for (own, served) in [&mut self.canary, &mut self.control]
            .into_iter()
            .zip(&served)
        {
            own.table.clone_from(&served.table);
            own.load.latencies = Latencies::default();
            if source == Source::Instances {
                own.load = Load {
                    unreachable: own.load.unreachable,
                    ..served.load
                };
                own.instances.clone_from(&served.instances);
                own.identities.clear();
            }
        }
        let [canary, control] = served;
        self.served = (source == Source::Both).then(|| {
            Box::new(Interval {
                canary,
                control,
                ..Self::default()
            })
        });
    }

    pub(crate) fn calls(&self) -> u64 {
        self.canary.load.calls + self.control.load.calls + self.no_instance
    }
}

impl<'a> Sample<'a> {
    /// Adds the calls that an instance has counted.
    pub(crate) fn add_served(&mut self, instance: &InstanceId, calls: &Table) {
        // The label "3xx" includes 304. So it can hold a rollout, but not roll it back.
        let status = |status| {
            if status == Status::REDIRECT {
                Status::OK
            } else {
                status
            }
        };
        let loads = calls
            .rows()
            .map(|row| Load::of_status(status(row.status), row.sums.calls));
        let mut load = loads.fold(Load::default(), Load::merge);
        // Such callers keep their connections, so their calls do not show the share.
        load.sticky_calls = load.calls;
        self.load = self.load.merge(load);
        self.instances.push((instance.clone(), load));
        self.table.merge(calls);
    }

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
        Some(without.map(Duration::from_micros).fold(
            Duration::from_micros(all.micros.checked_div(all.calls).filter(|mean| *mean > 0)?),
            Duration::min,
        ))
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
                    .map(|(id, load)| (id.clone(), *load)),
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
