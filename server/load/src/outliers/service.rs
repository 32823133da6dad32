//! Runs the detector on each of a service's releases, for alarms and guards.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trimtab_registry::instance::Instance;
use trimtab_registry::name::{GroupName, InstanceId};
use trimtab_registry::policy::RoutePolicy;
use trimtab_registry::view::ServiceView;

use super::{Comparison, Outliers, excusable, instance_rate};
use crate::load::{LOAD_WINDOW, Load};
use crate::rate::{FAILURES_MIN, Fault, Rate};
use crate::service_load::ServiceLoad;

/// An instance with this share of its release's traffic is serving it alone. The share is below
/// 100% because each caller decides independently what to eject.
const SOLO_FRACTION_MIN: f64 = 0.9;

/// A faulty instance.
#[derive(Clone, Debug)]
pub struct Outlier {
    /// The instance's release.
    pub group: GroupName,
    /// The instance.
    pub id: InstanceId,
    /// The most severe kind of fault for which it's an outlier.
    pub fault: Fault,
    /// The requests that it and its peers have received since it started failing.
    pub counts: Comparison,
}

/// The detectors for a service's releases.
#[derive(Debug, Default)]
pub(crate) struct ServiceOutliers {
    /// One detector for each of [`Fault::ALL`], for the releases that have suspects.
    releases: BTreeMap<GroupName, [Outliers; 2]>,
    /// Time since an instance had faults while serving its release alone, up to [`LOAD_WINDOW`].
    solo_ages: BTreeMap<InstanceId, Duration>,
}

/// A snapshot of [`ServiceOutliers`].
#[derive(Debug, Default)]
pub(crate) struct KnownOutliers {
    pub(crate) confirmed: Vec<Outlier>,
    solo: BTreeSet<InstanceId>,
}

// === impl ServiceOutliers ===

impl ServiceOutliers {
    /// Records a period of the given `length`. `instances` are the service's current instances.
    pub(crate) fn record<'a>(
        &mut self,
        length: Duration,
        policy: &RoutePolicy,
        instances: impl Iterator<Item = &'a Instance>,
        load: &ServiceLoad,
    ) {
        self.solo_ages.retain(|_, age| {
            *age = age.saturating_add(length);
            *age < LOAD_WINDOW
        });

        let mut earlier = std::mem::take(&mut self.releases);
        if earlier.is_empty() && !load.has_instance_faults() {
            return;
        }

        let mut by_group = BTreeMap::<&GroupName, Vec<&Instance>>::new();
        for instance in instances {
            by_group.entry(instance.group()).or_default().push(instance);
        }

        for (group, instances) in by_group {
            let rate_of = |id: &InstanceId, rate: &dyn Fn(&Load) -> Rate| -> Rate {
                load.instance_loads(group, id).map(rate).sum()
            };

            let mut detectors = earlier
                .remove(group)
                .unwrap_or_else(|| Fault::ALL.map(Outliers::new));
            for (detector, fault) in detectors.iter_mut().zip(Fault::ALL) {
                detector.expire(length);
                detector.record(policy, &instances, |id| {
                    rate_of(id, &|load| instance_rate(fault, policy, load))
                });
            }
            if !detectors.iter().all(Outliers::is_empty) {
                self.releases.insert(group.clone(), detectors);
            }

            if let Some(id) = load.instances.get(group).and_then(failing_solo) {
                self.solo_ages.insert(id.clone(), Duration::ZERO);
            }
        }
    }

    pub(crate) fn snapshot(&self) -> KnownOutliers {
        let mut confirmed: Vec<Outlier> = Vec::new();
        for (group, detectors) in &self.releases {
            for (detector, fault) in detectors.iter().zip(Fault::ALL) {
                for (id, counts) in detector.confirmed() {
                    let outlier = Outlier {
                        group: group.clone(),
                        id: id.clone(),
                        fault,
                        counts,
                    };
                    add_if_new(&mut confirmed, outlier);
                }
            }
        }

        KnownOutliers {
            confirmed,
            solo: self.solo_ages.keys().cloned().collect(),
        }
    }
}

/// Returns the instance that had faults while serving its release alone, if any.
fn failing_solo(instances: &BTreeMap<InstanceId, Load>) -> Option<&InstanceId> {
    let requests: f64 = instances.values().map(|load| load.requests as f64).sum();
    let (id, _) = instances.iter().find(|(_, load)| {
        load.faults() > 0 && load.requests as f64 >= SOLO_FRACTION_MIN * requests
    })?;
    Some(id)
}

fn add_if_new(outliers: &mut Vec<Outlier>, new: Outlier) {
    if outliers.iter().all(|outlier| outlier.id != new.id) {
        outliers.push(new);
    }
}

// === impl KnownOutliers ===

impl KnownOutliers {
    /// Returns the known outliers, plus any that stand out in the last [`LOAD_WINDOW`].
    ///
    /// Periods are recorded with a delay, during which an instance's faults would otherwise be
    /// blamed on its release. That takes [`FAILURES_MIN`] faults. With fewer, the instance might
    /// drop out of the window before it's confirmed, and its alarm would flap.
    pub(crate) fn with_recent(&self, view: &ServiceView, recent: &ServiceLoad) -> Vec<Outlier> {
        let instances = view.instances.iter().map(|instance| &**instance);
        let mut detectors = ServiceOutliers::default();
        detectors.record(LOAD_WINDOW, &view.route.policy, instances, recent);
        let found = detectors.snapshot().confirmed;

        // A single window doesn't show who was serving when. If an outage started during it, the
        // instances that callers didn't eject all stand out.
        let is_credible = |outlier: &&Outlier| {
            let in_group = found.iter().filter(|other| other.group == outlier.group);
            let reported = recent
                .instances
                .get(&outlier.group)
                .map_or(0, BTreeMap::len);
            outlier.counts.instance.faults >= FAILURES_MIN
                && !self.solo.contains(&outlier.id)
                && in_group.count() <= excusable(reported)
        };

        let mut outliers = self.confirmed.clone();
        for outlier in found.iter().filter(is_credible) {
            add_if_new(&mut outliers, outlier.clone());
        }
        outliers
    }
}
