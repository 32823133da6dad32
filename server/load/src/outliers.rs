//! Distinguishes a faulty instance from a bad release, for alarms and guards.
//!
//! An instance is an *outlier* if all of the following hold:
//!
//! - It's in the worst 10% of its group.
//! - Its fault rate is far above that of the worst remaining instance.
//! - The difference from the remaining instances is statistically significant.
//! - It had no faults while running [`solo`].
//!
//! Instances without traffic aren't compared, because callers may have ejected them.
//!
//! An outlier may only show up in some windows: a short one can have too few requests, and a long
//! one includes the time when the instance was healthy. An outlier found in any window is therefore
//! excluded from its release's rate in all of them.

pub(crate) mod solo;

use std::collections::{BTreeMap, BTreeSet};

use trimtab_registry::instance::{Instance, Status};
use trimtab_registry::name::{GroupName, InstanceId};
use trimtab_registry::view::ServiceView;

use crate::load::Load;
use crate::rate::{FAILURES_MIN, FAULT_ALARM_THRESHOLD, Fault, Rate};
use crate::service_load::ServiceLoad;

/// How many ready peers an outlier must have if callers don't report successes per instance.
///
/// In such reports, a healthy peer looks the same as an ejected peer: neither has faults. Callers
/// eject at most half of the instances by default, so with this many peers, at least one peer
/// received traffic.
const UNATTRIBUTED_PEERS_MIN: usize = 2;

/// A service's outliers for one kind of fault.
#[derive(Debug)]
pub(crate) struct OutlierAnalysis<'a> {
    pub(crate) fault: Fault,
    /// Outliers detected in this window, across all groups.
    pub(crate) outliers: Vec<Outlier<'a>>,
    /// Adjusted counts for each group that has an outlier.
    remainders: BTreeMap<&'a GroupName, Remainder>,
}

/// A group's counts after excluding its outliers.
#[derive(Debug)]
struct Remainder {
    /// Faults that still count against the group.
    faults: u64,
    /// Requests to the remaining instances.
    requests: u64,
}

/// An instance with a far higher fault rate than the rest of its group.
#[derive(Debug)]
pub(crate) struct Outlier<'a> {
    pub(crate) group: &'a GroupName,
    pub(crate) id: InstanceId,
    pub(crate) faults: u64,
    /// Total faults in the group, including this instance's.
    pub(crate) group_faults: u64,
    /// The p-value of the difference between this instance and its peers.
    pub(crate) p_value: f64,
}

/// An instance in the worst 10% of its group.
struct Candidate {
    id: InstanceId,
    rate: Rate,
    /// Highest fault rate among the other 90% of instances.
    worst_peer_rate: Rate,
    /// Combined fault rate of the other 90% of instances.
    peer_rate: Rate,
}

impl Candidate {
    fn is_outlier(&self) -> bool {
        self.rate.fraction() > FAULT_ALARM_THRESHOLD.above(self.worst_peer_rate.fraction())
            && self.rate.is_significantly_above(self.peer_rate)
    }

    /// Returns how many more faults the instance had than expected at its peers' rate.
    fn extra_faults(&self) -> u64 {
        let expected = (self.peer_rate.fraction() * self.rate.requests as f64) as u64;
        self.rate.faults.saturating_sub(expected)
    }
}

impl<'a> OutlierAnalysis<'a> {
    /// Finds the outliers in `load`.
    ///
    /// `was_solo` reports whether an instance had faults while running [`solo`] during this window.
    /// `known_outliers` contains the outliers already found in any window.
    pub(crate) fn new(
        view: &'a ServiceView,
        load: &'a ServiceLoad,
        fault: Fault,
        was_solo: impl Fn(&InstanceId) -> bool,
        known_outliers: &BTreeSet<InstanceId>,
    ) -> OutlierAnalysis<'a> {
        let mut outliers = Vec::new();
        let mut remainders = BTreeMap::new();
        for (group, instance_loads) in &load.instances {
            let group_load = load.groups.get(&Some(group.clone()));
            let group_rate = group_load.map(|load| fault.rate(load)).unwrap_or_default();
            if group_rate.faults < FAILURES_MIN && known_outliers.is_empty() {
                continue;
            }

            let rates: BTreeMap<_, _> = instance_loads
                .iter()
                .map(|(id, load)| (id.clone(), fault.rate(load)))
                .collect();
            let attributed_rate: Rate = rates.values().copied().sum();
            let group_faults = attributed_rate.faults.max(group_rate.faults);
            let instances: Vec<&Instance> = view
                .instances
                .iter()
                .filter(|instance| instance.group() == group)
                .map(|instance| &**instance)
                .collect();

            for candidate in find_candidates(&rates, group_rate.requests, &instances) {
                let is_outlier = group_rate.faults >= FAILURES_MIN
                    && candidate.is_outlier()
                    && !was_solo(&candidate.id);
                if is_outlier || known_outliers.contains(&candidate.id) {
                    let remainder = remainders.entry(group).or_insert(Remainder {
                        faults: group_faults,
                        requests: candidate.peer_rate.requests,
                    });
                    remainder.faults = remainder.faults.saturating_sub(candidate.extra_faults());
                }
                if is_outlier {
                    outliers.push(Outlier {
                        group,
                        id: candidate.id,
                        faults: candidate.rate.faults,
                        group_faults,
                        p_value: candidate.rate.p_value_above(candidate.peer_rate),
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

    /// Returns a release's fault rate excluding outliers.
    ///
    /// `load` may cover all callers or a single identity. Its fault count is capped at the group's
    /// total without outliers. Subtracting the outliers' faults instead would let one caller's
    /// false report about an instance hide another caller's faults.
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

    /// Returns the rate to use when another release is compared against `group`.
    ///
    /// Requests to outliers aren't evidence that `group` is healthy, so the sample size is capped
    /// at the traffic to the group's remaining instances.
    fn comparison_rate(&self, group: &GroupName, load: &Load) -> Rate {
        let rate = self.rate(group, load);
        let Some(remainder) = self.remainders.get(group) else {
            return rate;
        };

        let requests = rate.requests.min(remainder.requests);
        let faults = (rate.fraction() * requests as f64).round() as u64;
        Rate { requests, faults }
    }

    /// Returns the best of `others` and its fault rate, if it's significantly better than `group`.
    pub(crate) fn significantly_better<'l>(
        &self,
        group: &GroupName,
        load: &Load,
        others: impl Iterator<Item = (&'l GroupName, &'l Load)>,
    ) -> Option<(&'l GroupName, Rate)> {
        let rates = others.map(|(name, other)| (name, self.comparison_rate(name, other)));
        self.rate(group, load).significantly_lower(rates)
    }
}

/// Returns the number of requests that aren't attributed to an instance.
///
/// A few requests are normally unattributed, because group and instance reports can arrive at
/// different times. The result is therefore 0 unless most successful requests are unattributed.
fn unattributed_requests(attributed: Rate, requests: u64) -> f64 {
    let unattributed = requests.saturating_sub(attributed.requests) as f64;
    let successes = requests.saturating_sub(attributed.faults) as f64;
    if unattributed > successes / 2.0 {
        unattributed
    } else {
        0.0
    }
}

/// Returns the fault rate of each instance that had traffic, worst first.
///
/// The `unattributed` requests are distributed by capacity across the instances that are ready or
/// had faults.
fn rank_instances<'a>(
    reported_rates: &'a BTreeMap<InstanceId, Rate>,
    unattributed: f64,
    instances: &[&'a Instance],
) -> Vec<(&'a InstanceId, Rate)> {
    // The capacity of an instance that has since deregistered is unknown, so assume the group's
    // largest.
    let largest_capacity = instances.iter().map(|instance| instance.capacity()).max();
    let mut capacities: BTreeMap<_, _> = reported_rates
        .keys()
        .map(|id| (id, largest_capacity.unwrap_or(1)))
        .collect();
    for instance in instances {
        if instance.status() == Status::Ready || reported_rates.contains_key(instance.id()) {
            capacities.insert(instance.id(), instance.capacity());
        }
    }

    let total_capacity: f64 = capacities.values().copied().map(f64::from).sum();
    let rates = capacities.into_iter().map(|(id, capacity)| {
        let estimate = Rate {
            requests: (unattributed * f64::from(capacity) / total_capacity).round() as u64,
            faults: 0,
        };
        let attributed = reported_rates.get(id).copied().unwrap_or_default();
        (id, attributed.merge(estimate))
    });

    let mut ranked: Vec<_> = rates.filter(|(_, rate)| rate.requests > 0).collect();
    ranked.sort_by(|(_, a), (_, b)| {
        b.fraction()
            .total_cmp(&a.fraction())
            .then(b.requests.cmp(&a.requests))
    });
    ranked
}

/// Returns a release's worst instances, provided they have peers to compare against.
///
/// `requests` is the release's total.
fn find_candidates(
    reported_rates: &BTreeMap<InstanceId, Rate>,
    requests: u64,
    instances: &[&Instance],
) -> Vec<Candidate> {
    let unattributed = unattributed_requests(reported_rates.values().copied().sum(), requests);
    let ranked = rank_instances(reported_rates, unattributed, instances);

    // Compare the worst 10% (at least one instance) with the rest.
    let worst_count = (ranked.len() / 10).max(1);
    let Some((worst, peers)) = ranked.split_at_checked(worst_count) else {
        return Vec::new();
    };
    let Some(&(_, worst_peer_rate)) = peers.first() else {
        return Vec::new();
    };

    let ready_peers = instances.iter().filter(|instance| {
        instance.status() == Status::Ready && worst.iter().all(|(id, _)| *id != instance.id())
    });
    if unattributed > 0.0
        && ready_peers.take(UNATTRIBUTED_PEERS_MIN).count() < UNATTRIBUTED_PEERS_MIN
    {
        return Vec::new();
    }

    let peer_rate: Rate = peers.iter().map(|(_, rate)| *rate).sum();
    worst
        .iter()
        .map(|&(id, rate)| Candidate {
            id: id.clone(),
            rate,
            worst_peer_rate,
            peer_rate,
        })
        .collect()
}
