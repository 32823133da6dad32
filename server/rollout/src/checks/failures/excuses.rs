//! The faults that are no evidence against a release: those of a cold start, and those of one
//! faulty instance.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use trimtab_load::faulty_instances::Suspected;
use trimtab_load::rate::{Fault, Rate};
use trimtab_proto::COUNTED_INSTANCES_MAX;
use trimtab_registry::instance::Instance;
use trimtab_registry::name::InstanceId;
use trimtab_registry::policy::Balancing;

use crate::check::{Context, ready};
use crate::sample::{Interval, Sample};
use crate::statistics::instance_faults::InstanceFaults;
use crate::statistics::winsorizer::Faults;
use crate::step::LONG_WINDOW;

/// A new instance may fail so many of its first calls. `COLD_FAILURES_MAX` is for all instances.
const COLD_FAILURES: u64 = 3;
const COLD_CALLS: u64 = 20;
const COLD_FAILURES_MAX: u64 = 30;

/// Bounds the names that are kept, because instances can come and go.
const NAMES_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct Excuses {
    fault: Fault,
    canary: InstanceFaults,
    pub(super) excused: Excused,
}

/// What a new leader gets.
#[derive(Clone, Message)]
pub(super) struct Excused {
    /// The failures of cold starts.
    #[prost(uint64, tag = "1")]
    cold: u64,
    /// The first calls of each instance.
    #[prost(btree_map = "string, message", tag = "2")]
    first_calls: BTreeMap<String, FirstCalls>,
    /// The zones with an instance that was proven faulty, each with that instance.
    #[prost(btree_map = "string, string", tag = "3")]
    zones: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, Message)]
struct FirstCalls {
    #[prost(uint64, tag = "1")]
    calls: u64,
    #[prost(uint64, tag = "2")]
    excused: u64,
}

impl Excuses {
    pub(super) fn new(fault: Fault, excused: Excused) -> Self {
        Self {
            fault,
            canary: InstanceFaults::new(LONG_WINDOW),
            excused,
        }
    }

    /// Adds an interval. Returns the faults of the canary and of the control.
    pub(super) fn add(&mut self, context: &Context<'_>, interval: &Interval<'_>) -> [Faults; 2] {
        let fault = self.fault;
        self.canary
            .add(fault, &interval.canary, &context.canary_instances);
        let proven = self
            .proven(context)
            .map(|(_, instance)| (instance.zone().to_string(), instance.id().to_string()));
        let proven: Vec<_> = proven
            .take(NAMES_MAX.saturating_sub(self.excused.zones.len()))
            .collect();
        self.excused.zones.extend(proven);
        let excused =
            |id: &InstanceId, rate| self.canary.excused(id, rate).max(self.cold_start(id, rate));
        let canary = faults(
            fault,
            &interval.canary,
            ready(&context.canary_instances).count(),
            excused,
        );
        // With uneven load, the usual faults of a control can all come from one instance. To limit
        // them would make a healthy canary look bad. So the control then counts as one instance.
        let instances = if has_even_load(context) {
            ready(&context.control_instances).count()
        } else {
            1
        };
        [
            canary,
            faults(fault, &interval.control, instances, |_, _| 0),
        ]
    }

    fn cold_start(&mut self, id: &InstanceId, rate: Rate) -> u64 {
        let Excused {
            cold, first_calls, ..
        } = &mut self.excused;
        let is_new = match first_calls.get(id.as_str()) {
            Some(first) => first.calls < COLD_CALLS,
            None => first_calls.len() < NAMES_MAX,
        };
        if !is_new || self.fault != Fault::Failure {
            return 0;
        }
        let first = first_calls.entry(id.to_string()).or_default();
        let left = COLD_FAILURES
            .saturating_sub(first.excused)
            .min(COLD_FAILURES_MAX.saturating_sub(*cold));
        let excused = rate.faults.min(left);
        first.calls += rate.calls;
        first.excused += excused;
        *cold += excused;
        excused
    }

    /// The ready instances that are proven faulty.
    fn proven<'a>(
        &'a self,
        context: &'a Context<'_>,
    ) -> impl Iterator<Item = (&'a Suspected, &'a Instance)> {
        let proven = self
            .canary
            .suspected
            .iter()
            .filter(|found| found.is_proven());
        proven.filter_map(|found| {
            Some((
                found,
                ready(&context.canary_instances).find(|instance| *instance.id() == found.id)?,
            ))
        })
    }

    /// The advice to drain an instance, if the others are within the `limit` of the release.
    pub(super) fn faulty_instance(
        &self,
        context: &Context<'_>,
        is_calm: bool,
        limit: f64,
    ) -> Option<String> {
        let (found, instance) = self.proven(context).find(|(found, _)| {
            let tolerated = found.next.calls as f64 * limit + COLD_FAILURES as f64;
            // Callers eject an instance that fails most calls. Then a minute can be calm.
            (!is_calm || found.rate.part() > 0.5) && found.next.faults as f64 <= tolerated
        })?;
        let (Suspected { id, rate, next }, service) = (found, &context.canary.service);
        Some(format!(
            "instance {id} of {}{} {} {} of {} calls, and the next worst instance {} of {}. To \
             go on without it: trimtab instance drain {service} {id}",
            context.name(),
            in_zone(instance.zone().as_str()),
            self.fault.verb(),
            rate.faults,
            rate.calls,
            next.faults,
            next.calls,
        ))
    }

    /// The reason why the bake waits for an instance in the zone of a faulty one.
    pub(super) fn untested_zone(&self, context: &Context<'_>) -> Option<String> {
        let has_all_calls = context.canary_instances.len() + context.control_instances.len()
            <= COUNTED_INSTANCES_MAX;
        let is_sound = |instance: &Instance| {
            let calls = self
                .canary
                .rates
                .sums()
                .get(instance.id())
                .map_or(0, |rate| rate.calls);
            let is_suspected = self
                .canary
                .suspected
                .iter()
                .any(|found| found.id == *instance.id());
            !is_suspected && (calls >= COLD_CALLS || !has_all_calls)
        };
        let zones = self.excused.zones.iter();
        let mut zones = zones
            .filter(|(zone, _)| !zone.is_empty() && context.step.index >= context.plan.bake_step());
        let (zone, faulty) = zones.find(|(zone, _)| {
            let mut instances = ready(&context.canary_instances);
            !instances.any(|instance| instance.zone().as_str() == *zone && is_sound(instance))
        })?;
        Some(format!(
            "{} may fail in all of zone {zone}. Its instance {faulty} there was faulty, and no other \
             one has answered calls there. Start one in that zone",
            context.name()
        ))
    }

    /// The number of instances with recent faults.
    pub(super) fn failing_instances(&self) -> usize {
        self.canary
            .rates
            .sums()
            .values()
            .filter(|rate| rate.faults > 0)
            .count()
    }

    /// Names what was excused in the rollout. Empty if nothing was.
    pub(super) fn describe(&self) -> String {
        let Excused { cold, zones, .. } = &self.excused;
        let cold =
            (*cold > 0).then(|| format!("{cold} failures among the first calls of new instances"));
        let faulty = zones.iter().map(|(zone, id)| {
            format!(
                "the {} of instance {id}{}",
                self.fault.noun(),
                in_zone(zone)
            )
        });
        let all: Vec<String> = cold.into_iter().chain(faulty).collect();
        if all.is_empty() {
            String::new()
        } else {
            format!("excused: {}", all.join(", "))
        }
    }
}

fn faults(
    fault: Fault,
    sample: &Sample<'_>,
    instances: usize,
    mut excused: impl FnMut(&InstanceId, Rate) -> u64,
) -> Faults {
    let mut rate = fault.rate(&sample.load);
    if fault != Fault::Failure {
        rate.calls = rate.calls.saturating_sub(sample.load.calls_without_status);
    }
    let by_instance = sample.instances.iter().filter_map(|(id, load)| {
        let rate = fault.rate(load);
        let excused = excused(id, rate);
        (rate.faults > 0).then(|| (id.clone(), rate.faults, excused))
    });
    Faults {
        rate,
        by_instance: by_instance.collect(),
        instances,
    }
}

/// Whether the instances of the control get about the same number of calls.
fn has_even_load(context: &Context<'_>) -> bool {
    let policy = &context.policy;
    let capacities = context
        .control_instances
        .iter()
        .map(|instance| instance.capacity());
    context.canary.controls.len() == 1
        && capacities.collect::<BTreeSet<u32>>().len() <= 1
        && policy.balancing != Balancing::ConsistentHash
        && !policy.prefer_zone
        && policy.subset_size.get() == 0
}

fn in_zone(zone: &str) -> String {
    if zone.is_empty() {
        String::new()
    } else {
        format!(" in zone {zone}")
    }
}
