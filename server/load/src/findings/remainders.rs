//! Releases' fault rates without their outliers, so that one machine isn't taken for a bad release.

use std::collections::BTreeMap;

use trimtab_registry::name::GroupName;

use crate::load::Load;
use crate::outliers::Outlier;
use crate::rate::{Fault, Rate};
use crate::service_load::ServiceLoad;

/// What's left of one window's faults once the outliers are excluded.
#[derive(Debug)]
pub(super) struct Remainders<'a> {
    pub(super) fault: Fault,
    /// For each group with excluded outliers, the faults that still count against it and the
    /// requests to its other instances.
    groups: BTreeMap<&'a GroupName, Rate>,
}

impl<'a> Remainders<'a> {
    pub(super) fn new(load: &'a ServiceLoad, fault: Fault, outliers: &[Outlier]) -> Self {
        let mut groups = BTreeMap::new();
        for (group, instances) in &load.instances {
            let outliers = outliers.iter().filter(|outlier| outlier.group == *group);
            if outliers.clone().next().is_none() {
                continue;
            }

            let excluded: Rate = outliers
                .filter_map(|outlier| instances.get(&outlier.id))
                .map(|load| fault.rate(load))
                .sum();
            let attributed: Rate = instances.values().map(|load| fault.rate(load)).sum();
            let reported = load.groups.get(&Some(group.clone()));
            let reported = reported.map(|load| fault.rate(load)).unwrap_or_default();

            // Instances are counted separately from their group, so either total can be ahead.
            let all = Rate {
                requests: reported.requests.max(attributed.requests),
                faults: reported.faults.max(attributed.faults),
            };
            let peers = all.without(excluded);
            if peers.requests > 0 {
                // Count the outliers' requests as though the other instances had served them.
                let expected = (peers.fraction() * excluded.requests as f64) as u64;
                let faults = peers.faults.saturating_add(expected);
                groups.insert(group, Rate { faults, ..peers });
            }
        }
        Self { fault, groups }
    }

    /// Returns a release's fault rate excluding outliers.
    ///
    /// `load` may cover all callers or a single identity. Its fault count is capped at the group's
    /// total without outliers. Subtracting the outliers' faults instead would let one caller's
    /// false report about an instance hide another caller's faults.
    pub(super) fn rate(&self, group: &GroupName, load: &Load) -> Rate {
        let rate = self.fault.rate(load);
        let Some(remainder) = self.groups.get(group) else {
            return rate;
        };
        Rate {
            faults: rate.faults.min(remainder.faults),
            ..rate
        }
    }

    /// Returns the best of `others` and its fault rate, if it's significantly better than `group`.
    pub(super) fn significantly_better<'l>(
        &self,
        group: &GroupName,
        load: &Load,
        others: impl Iterator<Item = (&'l GroupName, &'l Load)>,
    ) -> Option<(&'l GroupName, Rate)> {
        let rates = others.map(|(name, other)| (name, self.comparison_rate(name, other)));
        self.rate(group, load).significantly_lower(rates)
    }

    /// Returns the rate to use when another release is compared against `group`.
    ///
    /// Requests to outliers aren't evidence that `group` is healthy, so the sample size is capped
    /// at the traffic to the group's remaining instances.
    fn comparison_rate(&self, group: &GroupName, load: &Load) -> Rate {
        let rate = self.rate(group, load);
        let Some(remainder) = self.groups.get(group) else {
            return rate;
        };

        let requests = rate.requests.min(remainder.requests);
        let faults = (rate.fraction() * requests as f64).round() as u64;
        Rate { requests, faults }
    }
}
