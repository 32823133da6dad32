//! Tells a faulty instance from a bad release.
//!
//! An instance is faulty if it is among the worst tenth of its group, and its rate of faults is
//! clearly above that of the next worst instance. Its faults beyond that rate do not count against
//! its release. A group with one instance has no faulty instance.

use std::collections::BTreeMap;

use trimtab_registry::instance::Status;
use trimtab_registry::name::{GroupName, InstanceId};
use trimtab_registry::view::ServiceView;

use crate::load::{Called, Load};
use crate::rate::{FAILED_MIN, Fault, Rate};
use crate::service_load::ServiceLoad;

/// The faulty instances of a service, for one kind of fault.
#[derive(Debug)]
pub struct Diagnosis<'a> {
    /// The kind of fault.
    pub fault: Fault,
    /// The faulty instances of all groups.
    pub faulty: Vec<FaultyInstance<'a>>,
    /// For each group with a faulty instance: the faults that still count against the release.
    unexcused: BTreeMap<&'a GroupName, u64>,
}

/// An instance with far more faults than the others of its group.
#[derive(Debug)]
pub struct FaultyInstance<'a> {
    /// Its group.
    pub group: &'a GroupName,
    /// Its id.
    pub id: &'a InstanceId,
    /// Its faults.
    pub faults: u64,
    /// The faults of all instances of the group.
    pub faults_of_group: u64,
}

impl<'a> Diagnosis<'a> {
    /// Finds the faulty instances.
    pub fn of(view: &'a ServiceView, load: &'a ServiceLoad, fault: Fault) -> Diagnosis<'a> {
        let (mut faulty, mut unexcused) = (Vec::new(), BTreeMap::new());
        for (group, reported) in &load.instances {
            let of_group = load.groups.get(&Some(group.clone()));
            let of_group = of_group.map(|load| fault.rate(load)).unwrap_or_default();
            if of_group.faults < FAILED_MIN {
                continue;
            }
            let faults = reported
                .iter()
                .map(|(id, load)| (id, fault.rate(load).faults));
            let ranked = rank(view, group, of_group.calls, faults.collect());
            let Some((worst, [(_, next), ..])) =
                ranked.split_at_checked((ranked.len() / 10).max(1))
            else {
                continue;
            };
            let named = ranked.iter().map(|(_, rate)| rate.faults);
            let faults_of_group = named.fold(0, u64::saturating_add).max(of_group.faults);
            for &(id, rate) in worst
                .iter()
                .filter(|(_, rate)| rate.is_clearly_above(*next))
            {
                let usual = (next.part() * rate.calls as f64) as u64;
                let left = unexcused.entry(group).or_insert(faults_of_group);
                *left = left.saturating_sub(rate.faults.saturating_sub(usual));
                faulty.push(FaultyInstance {
                    group,
                    id,
                    faults: rate.faults,
                    faults_of_group,
                });
            }
        }
        Diagnosis {
            fault,
            faulty,
            unexcused,
        }
    }

    /// The rate that counts against a release. `load` is from all callers, or from one identity.
    ///
    /// This limits the faults instead of subtracting those of the faulty instances. So a false
    /// report about an instance cannot hide the faults that another caller reports.
    pub fn rate(&self, group: &GroupName, load: &Load) -> Rate {
        let rate = self.fault.rate(load);
        let limit = self.unexcused.get(group).copied().unwrap_or(u64::MAX);
        Rate {
            faults: rate.faults.min(limit),
            ..rate
        }
    }

    /// The [`rate`](Self::rate) of each group in `loads`.
    pub fn rates<'l>(&self, loads: &'l BTreeMap<Called, Load>) -> Vec<(&'l GroupName, Rate)> {
        let groups = loads.iter().filter_map(|(called, load)| {
            let group = called.as_ref()?;
            Some((group, self.rate(group, load)))
        });
        groups.collect()
    }
}

/// The instances of a group that are ready or had faults, the worst first. Callers do not report
/// the successful calls of an instance, so each gets a part of `calls` by its capacity.
fn rank<'a>(
    view: &'a ServiceView,
    group: &GroupName,
    calls: u64,
    mut faults: BTreeMap<&'a InstanceId, u64>,
) -> Vec<(&'a InstanceId, Rate)> {
    let mut largest = 1;
    for instance in view
        .instances
        .iter()
        .filter(|instance| instance.group() == group)
    {
        largest = largest.max(instance.capacity());
        if instance.status() == Status::Ready {
            faults.entry(instance.id()).or_default();
        }
    }
    // An instance may have left since its faults.
    let capacity = |id: &InstanceId| {
        let instance = view.instances.get(id);
        f64::from(instance.map_or(largest, |instance| instance.capacity()))
    };
    let total: f64 = faults.keys().map(|id| capacity(id)).sum();
    let rates = faults.into_iter().map(|(id, faults)| {
        let calls = (calls as f64 * capacity(id) / total).ceil() as u64;
        (id, Rate { calls, faults })
    });
    let mut ranked: Vec<_> = rates.collect();
    ranked.sort_by(|(_, a), (_, b)| b.part().total_cmp(&a.part()));
    ranked
}
