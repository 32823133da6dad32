//! Tells a faulty instance from a bad release.
//!
//! An instance is *suspected* if it is among the worst tenth of its group, and its rate of faults
//! is more than 3 times that of the next worst instance. A rollout then does not count its faults
//! against the release. It is *proven* faulty if chance is excluded too. Only that raises an alarm,
//! and only then a drain is advised. Instances without calls are not compared.

use std::collections::BTreeMap;

use trimtab_registry::instance::{Instance, Status};
use trimtab_registry::name::{GroupName, InstanceId};
use trimtab_registry::view::ServiceView;

use crate::load::Load;
use crate::rate::{CLEARLY_MORE, FAILED_MIN, Fault, Rate};
use crate::service_load::ServiceLoad;

/// The faults that make an instance suspected. Five can be enough for a rollback.
const SUSPECTED_MIN: u64 = 4;

/// An instance that may be faulty.
#[derive(Clone, Debug)]
pub struct Suspected {
    /// Its id.
    pub id: InstanceId,
    /// Its calls and faults.
    pub rate: Rate,
    /// Those of the next worst instance.
    pub next: Rate,
}

/// The proven faulty instances of a service, for one kind of fault.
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
    pub id: InstanceId,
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
            let rates: BTreeMap<_, _> = reported
                .iter()
                .map(|(id, load)| (id.clone(), fault.rate(load)))
                .collect();
            let faults_of_group = rates
                .values()
                .copied()
                .sum::<Rate>()
                .faults
                .max(of_group.faults);
            let instances = view
                .instances
                .iter()
                .filter(|instance| instance.group() == group);
            let instances: Vec<&Instance> = instances.map(|instance| &**instance).collect();
            for found in suspected(&rates, of_group.calls, &instances)
                .into_iter()
                .filter(Suspected::is_proven)
            {
                let left = unexcused.entry(group).or_insert(faults_of_group);
                *left = left.saturating_sub(found.excess(found.rate));
                faulty.push(FaultyInstance {
                    group,
                    id: found.id,
                    faults: found.rate.faults,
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

    /// The best of the `others` with clearly fewer faults than `group`, and its rate.
    pub fn clearly_better<'l>(
        &self,
        (group, load): (&GroupName, &Load),
        others: impl Iterator<Item = (&'l GroupName, &'l Load)>,
    ) -> Option<(&'l GroupName, Rate)> {
        let others = others.filter(|(_, other)| self.fault.does_harm([load, other]));
        let rates = others.map(|(name, other)| (name, self.rate(name, other)));
        self.rate(group, load).clearly_lower(rates)
    }
}

impl Suspected {
    /// Whether chance is excluded.
    pub fn is_proven(&self) -> bool {
        self.rate.is_clearly_above(self.next)
    }

    /// The faults of some of its calls, beyond those that the next worst instance would have had.
    pub fn excess(&self, calls: Rate) -> u64 {
        calls
            .faults
            .saturating_sub((self.next.part() * calls.calls as f64) as u64)
    }
}

/// The suspected instances of one release, the worst first.
///
/// `calls` are all calls to the release. Callers may not name the instance of a successful call.
/// Such calls are divided by capacity among the `instances` that are ready or had faults.
pub fn suspected(
    reported: &BTreeMap<InstanceId, Rate>,
    calls: u64,
    instances: &[&Instance],
) -> Vec<Suspected> {
    if reported.values().all(|rate| rate.faults < SUSPECTED_MIN) {
        return Vec::new();
    }
    // An instance may have left since its faults.
    let largest = instances.iter().map(|instance| instance.capacity()).max();
    let mut capacities: BTreeMap<_, _> = reported
        .keys()
        .map(|id| (id, largest.unwrap_or(1)))
        .collect();
    for instance in instances {
        if instance.status() == Status::Ready || reported.contains_key(instance.id()) {
            capacities.insert(instance.id(), instance.capacity());
        }
    }
    let unnamed = calls.saturating_sub(reported.values().copied().sum::<Rate>().calls) as f64;
    let total: f64 = capacities.values().copied().map(f64::from).sum();
    let rates = capacities.into_iter().map(|(id, capacity)| {
        let calls = (unnamed * f64::from(capacity) / total).round() as u64;
        let named = reported.get(id).copied().unwrap_or_default();
        (id, named.merge(Rate { calls, faults: 0 }))
    });
    let mut ranked: Vec<_> = rates.filter(|(_, rate)| rate.calls > 0).collect();
    ranked.sort_by(|(_, a), (_, b)| b.part().total_cmp(&a.part()).then(b.calls.cmp(&a.calls)));
    let Some((worst, &[(_, next), ..])) = ranked.split_at_checked((ranked.len() / 10).max(1))
    else {
        return Vec::new();
    };
    let is_worse = |rate: &Rate| {
        rate.faults >= SUSPECTED_MIN && rate.part() > f64::from(CLEARLY_MORE) * next.part()
    };
    let worst = worst.iter().filter(|(_, rate)| is_worse(rate));
    worst
        .map(|&(id, rate)| Suspected {
            id: id.clone(),
            rate,
            next,
        })
        .collect()
}
