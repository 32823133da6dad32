//! Decides whether an instance is faulty. Alarms, guards and rollouts all use this detector.
//!
//! An instance becomes an *outlier* once its fault rate is far above that of its peers over the
//! same periods, and the difference is statistically significant. A handful of requests is enough,
//! because callers send very few to an instance that they have ejected or are avoiding.
//!
//! For the same reason, a lack of recent faults doesn't mean that it's healthy. It remains an
//! outlier until it recovers, or until its peers are doing no better.

mod history;
pub(crate) mod service;

use std::collections::BTreeMap;
use std::time::Duration;

use trimtab_registry::instance::Instance;
use trimtab_registry::name::InstanceId;
use trimtab_registry::policy::{Balancing, RoutePolicy};

pub use self::history::Comparison;
use self::history::History;
pub use self::service::Outlier;
use crate::load::Load;
use crate::rate::{Fault, Rate};

/// How long alarms remember an instance without any reported requests. This is about twice the
/// longest default ejection.
pub const RETENTION: Duration = Duration::from_secs(600);

/// Finds the outliers among one release's instances, for one kind of fault.
#[derive(Debug)]
pub struct Outliers {
    fault: Fault,
    suspects: BTreeMap<InstanceId, Suspect>,
}

/// An instance that has looked worse than its peers since one of its faults.
#[derive(Debug, Default)]
struct Suspect {
    history: History,
    is_outlier: bool,
    idle_for: Duration,
    has_left: bool,
}

// === impl Outliers ===

impl Outliers {
    /// Creates a detector that hasn't seen any traffic.
    pub fn new(fault: Fault) -> Self {
        Self {
            fault,
            suspects: BTreeMap::new(),
        }
    }

    /// Records a period in which the release consisted of `instances`.
    ///
    /// `rate_of` returns the requests that an instance received, normally from [`instance_rate`].
    pub fn record(
        &mut self,
        policy: &RoutePolicy,
        instances: &[&Instance],
        rate_of: impl Fn(&InstanceId) -> Rate,
    ) {
        let mut earlier = std::mem::take(&mut self.suspects);

        // A request can cause its own client error, so those only say something about an instance
        // if its peers get the same kind of requests.
        let follows_requests = self.fault == Fault::Unsuccessful;
        let subset_size = policy.subset_size.get() as usize;
        let has_own_requests = policy.balancing == Balancing::ConsistentHash
            || (1..instances.len()).contains(&subset_size);
        if follows_requests && has_own_requests {
            return;
        }

        let is_per_zone = follows_requests && policy.prefer_zone;
        let mut totals = BTreeMap::<_, Rate>::new();
        let mut rates = Vec::new();
        for instance in instances {
            let zone = is_per_zone.then(|| instance.zone().as_str());
            let rate = rate_of(instance.id());
            let total = totals.entry(zone).or_default();
            *total = total.merge(rate);
            rates.push((instance.id(), zone, rate));
        }

        for (id, zone, rate) in rates {
            // An instance that returns under the same ID is a new process.
            let mut suspect = match earlier.remove(id).filter(|suspect| !suspect.has_left) {
                Some(suspect) => suspect,
                None if rate.faults > 0 => Suspect::default(),
                None => continue,
            };

            let period = Comparison {
                instance: rate,
                peers: totals[&zone].without(rate),
            };
            if suspect.record(period) {
                self.suspects.insert(id.clone(), suspect);
            }
        }

        // The faults of an instance that has left are still in the windows that alarms look at.
        for (id, mut suspect) in earlier {
            suspect.has_left = true;
            self.suspects.insert(id, suspect);
        }
    }

    /// Advances time, and forgets the instances that have had no requests for [`RETENTION`].
    pub(crate) fn expire(&mut self, elapsed: Duration) {
        self.suspects.retain(|_, suspect| {
            suspect.idle_for = suspect.idle_for.saturating_add(elapsed);
            suspect.idle_for < RETENTION
        });
    }

    /// Forgets the instances that don't satisfy `keep`.
    pub fn retain(&mut self, keep: impl Fn(&InstanceId) -> bool) {
        self.suspects.retain(|id, _| keep(id));
    }

    /// Returns the outliers, each with the requests that it and its peers have received since it
    /// started failing.
    pub fn confirmed(&self) -> impl Iterator<Item = (&InstanceId, Comparison)> {
        self.suspects
            .iter()
            .filter(|(_, suspect)| suspect.is_outlier)
            .map(|(id, suspect)| (id, suspect.history.totals()))
    }

    /// Returns whether any instance is an outlier, or might turn out to be one with more data.
    pub fn has_candidate(&self) -> bool {
        self.suspects
            .values()
            .any(|suspect| suspect.is_outlier || suspect.history.totals().is_candidate())
    }

    /// Returns whether no instance is under suspicion.
    pub(crate) fn is_empty(&self) -> bool {
        self.suspects.is_empty()
    }
}

/// Returns the rate of the faults in an instance's `load` that may be held against it.
///
/// If the policy ties callers or keys to particular instances, this leaves out the failures that a
/// request can cause by itself, such as exceeding a rate limit.
pub fn instance_rate(fault: Fault, policy: &RoutePolicy, load: &Load) -> Rate {
    let mut rate = fault.rate(load);
    let has_affinity = policy.balancing == Balancing::ConsistentHash
        || policy.prefer_zone
        || policy.subset_size.get() > 0;
    if fault == Fault::Failure && has_affinity {
        rate.faults = rate.faults.saturating_sub(load.ambiguous_errors);
    }
    rate
}

/// Returns how many of a release's `instances` can be outliers before the release itself is the
/// more likely cause: 10%, or at least one.
pub fn excusable(instances: usize) -> usize {
    (instances / 10).max(1)
}

// === impl Suspect ===

impl Suspect {
    /// Records a period, and returns whether the instance is still under suspicion.
    fn record(&mut self, period: Comparison) -> bool {
        if period.instance.requests > 0 {
            self.idle_for = Duration::ZERO;
        }
        self.history.push(period);

        if self.history.has_no_better_peers() {
            return false;
        }
        if self.is_outlier {
            return !self.history.has_recovered();
        }

        self.is_outlier = self.history.trim_to_onset();
        self.is_outlier || self.history.may_be_worse()
    }
}
