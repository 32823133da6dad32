//! What callers reported about a canary and its control in one interval.

use std::slice;

use trimtab_load::load::Load;
use trimtab_load::service_load::ServiceLoad;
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
    /// Successful calls may be missing.
    pub(crate) instances: Vec<(&'a InstanceId, &'a Load)>,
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
    fn of(service: &'a ServiceLoad, groups: &[GroupName]) -> Self {
        let mut sample = Self::default();
        for group in groups {
            let called = Some(group.clone());
            sample.load = sample
                .load
                .merge(service.groups.get(&called).copied().unwrap_or_default());
            sample
                .instances
                .extend(service.instances.get(group).into_iter().flatten());
            let identities = service.identities.iter();
            sample
                .identities
                .extend(identities.filter_map(|(name, loads)| Some((name, loads.get(&called)?))));
        }
        sample
    }
}
