//! Sorts the calls between two polls into those of the canary and those of the control.

use trimtab_load::poll::{Cursor, Poll};
use trimtab_load::service_load::ServiceLoad;
use trimtab_registry::name::GroupName;
use trimtab_registry::rollout::Canary;

use crate::sample::Sample;

/// After so many intervals, the callers of a silent replica have moved to other replicas.
const LEFT_OUT_MAX: u32 = 6;

#[derive(Debug, Default)]
pub(crate) struct Sampler {
    cursor: Cursor,
    /// The calls of the last interval that was not left out.
    last_calls: u64,
    left_out: u32,
}

impl Sampler {
    /// `None` for the first poll, and if most calls were probably reported to a silent replica.
    pub(crate) fn sample(&mut self, poll: &Poll, canary: &Canary) -> Option<[Sample; 2]> {
        let period = self
            .cursor
            .advance(poll, [canary.service.as_str()].into_iter())?;
        let load = period.services.first()?;
        let samples = [std::slice::from_ref(&canary.group), &canary.controls]
            .map(|groups| sample(load, groups));
        let calls = samples[0].calls + samples[1].calls;
        if period.is_partial && calls < self.last_calls / 2 && self.left_out < LEFT_OUT_MAX {
            self.left_out += 1;
            return None;
        }
        (self.last_calls, self.left_out) = (calls, 0);
        Some(samples)
    }
}

fn sample(service: &ServiceLoad, groups: &[GroupName]) -> Sample {
    let mut sample = Sample::default();
    for group in groups {
        let called = Some(group.clone());
        let load = service.groups.get(&called).copied().unwrap_or_default();
        sample.calls += load.calls + load.unreachable;
        sample.unreachable += load.unreachable;
        sample.in_flight_seconds += load.time_in_flight.as_secs_f64();
        sample.latencies.add(&load.latencies);
        let kinds = [&mut sample.errors, &mut sample.client_errors];
        for (failures, fault) in kinds.into_iter().zip(trimtab_load::rate::Fault::ALL) {
            failures.count += fault.rate(&load).faults;
            for (id, load) in service.instances.get(group).into_iter().flatten() {
                failures
                    .by_instance
                    .insert(id.to_string(), fault.rate(load).faults);
            }
            for (identity, groups) in &service.identities {
                let faults = groups
                    .get(&called)
                    .map_or(0, |load| fault.rate(load).faults);
                *failures.by_identity.entry(identity.clone()).or_default() += faults;
            }
        }
    }
    sample
}
