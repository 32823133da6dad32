//! Tells a faulty instance from a bad release, for alarms and guards.
//!
//! An instance is an *outlier* if it is among the worst tenth of its group, its rate of faults
//! is far above that of the next worst instance, and the calls of all the others exclude chance.
//! An instance without calls is not compared, because callers may have ejected it. An instance that
//! had faults while it was [`solo`] is no outlier.
//!
//! One window of time can prove an outlier that another one cannot: a short window may have too
//! few calls, and a long one includes the time in which the instance was healthy. So the faults of
//! an outlier of any window count against its release in no window.

pub(crate) mod solo;

use std::collections::{BTreeMap, BTreeSet};

use trimtab_registry::instance::{Instance, Status};
use trimtab_registry::name::{GroupName, InstanceId};
use trimtab_registry::view::ServiceView;

use crate::load::Load;
use crate::rate::{FAILURES_MIN, FAULT_ALARM_THRESHOLD, Fault, Rate};
use crate::service_load::ServiceLoad;

/// Callers may not name the instances of successful calls. An instance without named calls can
/// then be a healthy one, or an ejected one. Callers eject at most half of the instances by
/// default, so another instance has had calls only if at least so many others are ready.
const UNATTRIBUTED_PEERS_MIN: usize = 2;

/// The outliers of a service, for one kind of fault.
#[derive(Debug)]
pub(crate) struct OutlierAnalysis<'a> {
    /// The kind of fault.
    pub(crate) fault: Fault,
    /// The outliers of all groups that this window proves.
    pub(crate) outliers: Vec<Outlier<'a>>,
    /// What is known about each group that has an outlier, without that instance.
    remainders: BTreeMap<&'a GroupName, Remainder>,
}

/// A group without its outliers.
#[derive(Debug)]
struct Remainder {
    /// The faults that still count against the group.
    faults: u64,
    /// The calls of its other instances.
    requests: u64,
}

/// An instance with far more faults than the others of its group.
#[derive(Debug)]
pub(crate) struct Outlier<'a> {
    /// The group of the instance.
    pub(crate) group: &'a GroupName,
    /// The id of the instance.
    pub(crate) id: InstanceId,
    /// The faults of the instance.
    pub(crate) faults: u64,
    /// The faults of all instances of the group.
    pub(crate) group_faults: u64,
    /// The probability that an instance which equals the others would look so bad, from 0 to 1.
    pub(crate) p_value: f64,
}

/// An instance among the worst tenth of its group.
struct Candidate {
    id: InstanceId,
    rate: Rate,
    /// The rate of the worst instance that is not among the worst tenth.
    next_worst: Rate,
    /// The calls of all instances that are not among the worst tenth.
    others: Rate,
}

impl Candidate {
    fn is_outlier(&self) -> bool {
        self.rate.fraction() > FAULT_ALARM_THRESHOLD.above(self.next_worst.fraction())
            && self.rate.is_significantly_above(self.others)
    }

    /// The faults beyond those that the instance would have had at the rate of the others.
    fn extra_faults(&self) -> u64 {
        let expected = (self.others.fraction() * self.rate.requests as f64) as u64;
        self.rate.faults.saturating_sub(expected)
    }
}

impl<'a> OutlierAnalysis<'a> {
    /// Finds the outliers. `was_solo` says whether an instance had faults in the time of `load`
    /// while it was [`solo`]. `known` are the outliers of all windows.
    pub(crate) fn new(
        view: &'a ServiceView,
        load: &'a ServiceLoad,
        fault: Fault,
        was_solo: impl Fn(&InstanceId) -> bool,
        known: &BTreeSet<InstanceId>,
    ) -> OutlierAnalysis<'a> {
        let mut outliers = Vec::new();
        let mut remainders = BTreeMap::new();
        for (group, reported) in &load.instances {
            let group_load = load.groups.get(&Some(group.clone()));
            let group_rate = group_load.map(|load| fault.rate(load)).unwrap_or_default();
            if group_rate.faults < FAILURES_MIN && known.is_empty() {
                continue;
            }

            let rates: BTreeMap<_, _> = reported
                .iter()
                .map(|(id, load)| (id.clone(), fault.rate(load)))
                .collect();
            let instance_rate: Rate = rates.values().copied().sum();
            let group_faults = instance_rate.faults.max(group_rate.faults);
            let instances: Vec<&Instance> = view
                .instances
                .iter()
                .filter(|instance| instance.group() == group)
                .map(|instance| &**instance)
                .collect();

            for candidate in candidates(&rates, group_rate.requests, &instances) {
                let is_outlier = group_rate.faults >= FAILURES_MIN
                    && candidate.is_outlier()
                    && !was_solo(&candidate.id);
                if is_outlier || known.contains(&candidate.id) {
                    let remainder = remainders.entry(group).or_insert(Remainder {
                        faults: group_faults,
                        requests: candidate.others.requests,
                    });
                    remainder.faults = remainder.faults.saturating_sub(candidate.extra_faults());
                }
                if is_outlier {
                    outliers.push(Outlier {
                        group,
                        id: candidate.id,
                        faults: candidate.rate.faults,
                        group_faults,
                        p_value: candidate.rate.p_value_above(candidate.others),
                    });
                }
            }
        }

        OutlierAnalysis {
            fault,
            outliers,
            remainders,
        }
    }

    /// The rate that counts against a release. `load` is from all callers, or from one identity.
    ///
    /// This limits the faults instead of subtracting those of the outliers. So a false
    /// report about an instance cannot hide the faults that another caller reports.
    pub(crate) fn rate(&self, group: &GroupName, load: &Load) -> Rate {
        let rate = self.fault.rate(load);
        let Some(remainder) = self.remainders.get(group) else {
            return rate;
        };
        Rate {
            faults: rate.faults.min(remainder.faults),
            ..rate
        }
    }

    /// The rate with which a release can show that it is the better one. The calls of its outliers
    /// are no evidence for that, so the rate has at most as many calls as its other instances.
    fn comparison_rate(&self, group: &GroupName, load: &Load) -> Rate {
        let rate = self.rate(group, load);
        let Some(remainder) = self.remainders.get(group) else {
            return rate;
        };

        let requests = rate.requests.min(remainder.requests);
        let faults = (rate.fraction() * requests as f64).round() as u64;
        Rate { requests, faults }
    }

    /// The best of the `others` with clearly fewer faults than `group`, and its rate.
    pub(crate) fn significantly_better<'l>(
        &self,
        (group, load): (&GroupName, &Load),
        others: impl Iterator<Item = (&'l GroupName, &'l Load)>,
    ) -> Option<(&'l GroupName, Rate)> {
        let rates = others.map(|(name, other)| (name, self.comparison_rate(name, other)));
        self.rate(group, load).significantly_lower(rates)
    }
}

/// The `requests` to a release whose instance is not named, if they are most of its successes. The
/// reports of a group and of its instances can arrive at different times, so a few calls are often
/// unnamed.
fn unattributed_requests(attributed: Rate, requests: u64) -> f64 {
    let unattributed = requests.saturating_sub(attributed.requests) as f64;
    let successes = requests.saturating_sub(attributed.faults) as f64;
    if unattributed > successes / 2.0 {
        unattributed
    } else {
        0.0
    }
}

/// The worst instances of one release, if there are others to compare them with.
///
/// `requests` are all calls to the release. Callers may not name the instance of a successful call.
/// Such calls are divided by capacity among the `instances` that are ready or had faults.
fn candidates(
    reported: &BTreeMap<InstanceId, Rate>,
    requests: u64,
    instances: &[&Instance],
) -> Vec<Candidate> {
    // An instance may have left since its faults, so that its capacity is not known. It then gets
    // the largest capacity of the group.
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

    let unattributed = unattributed_requests(reported.values().copied().sum(), requests);
    let total: f64 = capacities.values().copied().map(f64::from).sum();
    let rates = capacities.into_iter().map(|(id, capacity)| {
        let requests = (unattributed * f64::from(capacity) / total).round() as u64;
        let attributed = reported.get(id).copied().unwrap_or_default();
        (
            id,
            attributed.merge(Rate {
                requests,
                faults: 0,
            }),
        )
    });
    let mut ranked: Vec<_> = rates.filter(|(_, rate)| rate.requests > 0).collect();
    ranked.sort_by(|(_, a), (_, b)| {
        b.fraction()
            .total_cmp(&a.fraction())
            .then(b.requests.cmp(&a.requests))
    });

    // The worst tenth, and at least one instance, are compared with the other instances.
    let worst_count = (ranked.len() / 10).max(1);
    let Some((worst, others)) = ranked.split_at_checked(worst_count) else {
        return Vec::new();
    };
    let Some(&(_, next_worst)) = others.first() else {
        return Vec::new();
    };

    let ready_others = instances.iter().filter(|instance| {
        instance.status() == Status::Ready && worst.iter().all(|(id, _)| *id != instance.id())
    });
    if unattributed > 0.0
        && ready_others.take(UNATTRIBUTED_PEERS_MIN).count() < UNATTRIBUTED_PEERS_MIN
    {
        return Vec::new();
    }

    let others: Rate = others.iter().map(|(_, rate)| *rate).sum();
    worst
        .iter()
        .map(|&(id, rate)| Candidate {
            id: id.clone(),
            rate,
            next_worst,
            others,
        })
        .collect()
}
