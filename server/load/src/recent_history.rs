//! The last 10 minutes of each service's traffic, from which the long alarm windows are built.
//!
//! Only requests routed by weight are included, with no breakdown by method or identity.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use trimtab_registry::history::RouteChange;
use trimtab_registry::name::{GroupName, InstanceId};
use trimtab_registry::revision::Revision;
use trimtab_registry::route::WHOLE;
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use crate::load::{Load, TargetGroup};
use crate::outliers::service::{KnownOutliers, ServiceOutliers};
use crate::rate::{Fault, Rate, misses_share};
use crate::service_load::ServiceLoad;

/// Nominal window lengths. Windows consist of whole slices, so they can be slightly shorter.
const WINDOW_LENGTHS: [Duration; 3] =
    [Duration::from_secs(60), Duration::from_secs(180), RETENTION];
const RETENTION: Duration = Duration::from_secs(600);
const SLICE_LENGTH: Duration = Duration::from_secs(20);

/// Callers report once a second, so for this long after a route change, reports may still include
/// traffic that used the old route.
const REPORT_DELAY: Duration = Duration::from_secs(2);

/// How long after a switch the new release is compared with the releases it replaced.
const SWITCH_RETENTION: Duration = Duration::from_secs(3_600);

/// Target number of requests for measuring the old releases' last known error rate.
const LAST_REQUESTS: u64 = 30;

/// Recent traffic for all services.
#[derive(Debug, Default)]
pub struct RecentHistory {
    /// Each service's time slices, oldest first.
    slices: HashMap<String, VecDeque<Slice>>,
    outliers: HashMap<String, ServiceOutliers>,
    /// Each service's latest switch, kept for `SWITCH_RETENTION`.
    switches: HashMap<String, Switch>,
}

/// A route change in the last hour that sent all traffic to the deployed release.
#[derive(Debug)]
struct Switch {
    revision: Revision,
    before: Option<BeforeSwitch>,
    /// The error rate of the last requests to the old releases.
    old_error_rate: Rate,
}

/// A service's 1, 3 and 10 minute windows, shortest first.
#[derive(Debug, Default)]
pub struct LongWindows {
    pub(crate) all: Vec<Window>,
    /// The same windows, shortened so that releases can be compared. They start after the last
    /// weight change, and after the last gap in any release's traffic. `None` if `all` needed no
    /// shortening.
    pub(crate) since_change: Option<Vec<Window>>,
    pub(crate) before_switch: Option<BeforeSwitch>,
    /// The old releases' last known error rate, for an hour after a switch.
    pub(crate) old_error_rate: Option<Rate>,
    pub(crate) outliers: KnownOutliers,
}

#[derive(Debug)]
pub(crate) struct Window {
    pub(crate) length: Duration,
    pub(crate) load: ServiceLoad,
}

/// Traffic to the old releases in the 10 minutes before a switch.
///
/// A rollout with `--threshold` or `--ignore` allows the new release to behave differently from the
/// old releases. In that case, this holds the new release's own pre-switch traffic instead.
#[derive(Clone, Debug)]
pub(crate) struct BeforeSwitch {
    /// The highest-weighted release included in `load`.
    pub(crate) group: GroupName,
    pub(crate) load: Load,
    /// Requests per second across all releases.
    pub(crate) requests_per_second: f64,
}

/// Whose pre-switch traffic a new release is compared with.
#[derive(Clone, Copy, Debug)]
enum Baseline {
    OldReleases,
    NewRelease,
}

/// A service's traffic over consecutive polls, normally spanning up to [`SLICE_LENGTH`].
#[derive(Debug, Default)]
struct Slice {
    time: Range<Timestamp>,
    groups: Vec<(TargetGroup, Load)>,
    /// Only covers the polls in which an instance had faults, which are all that's needed to
    /// exclude an outlier.
    instances: BTreeMap<(GroupName, InstanceId), InstanceRequests>,
}

/// Per-instance counts. Much smaller than a [`Load`], which includes a histogram.
#[derive(Clone, Copy, Debug, Default)]
struct InstanceRequests {
    requests: u64,
    errors: u64,
    client_faults: u64,
}

// === impl RecentHistory ===

impl RecentHistory {
    /// Records a service's traffic during `period`.
    pub fn record(&mut self, service: &Service, period: Range<Timestamp>, load: &ServiceLoad) {
        let name = service.name().as_str();
        if let Some(route) = service.route() {
            let length = period.end.saturating_duration_since(period.start);
            let instances = service.instances().map(|instance| &**instance);
            let outliers = self.outliers.entry(name.to_owned()).or_default();
            outliers.record(length, &route.policy, instances, load);
        }

        let slices = self.slices.entry(name.to_owned()).or_default();
        match slices.back_mut() {
            Some(last) if period.end <= last.time.start.saturating_add(SLICE_LENGTH) => {
                last.time.end = period.end;
                last.add(load);
            }
            _ => {
                let mut slice = Slice {
                    time: period,
                    ..Slice::default()
                };
                slice.add(load);
                slices.push_back(slice);
            }
        }
    }

    /// Drops expired slices, and any that are in the future because the clock was set back.
    pub fn expire(&mut self, now: Timestamp) {
        let retained = now.saturating_sub(RETENTION)..=now;
        self.slices.retain(|_, slices| {
            slices.retain(|slice| retained.contains(&slice.time.end));
            !slices.is_empty()
        });
        self.outliers
            .retain(|service, _| self.slices.contains_key(service));
    }

    /// Snapshots the traffic before each switch to the deployed release, and keeps it for an hour.
    pub fn track_switches(&mut self, registry: &Registry, now: Timestamp) {
        let mut previous_switches = std::mem::take(&mut self.switches);
        for service in registry.services() {
            let Some(change) = tracked_switch(service, now) else {
                continue;
            };

            let name = service.name().as_str();
            let slices = self.slices.get(name);
            let mut switch = match previous_switches.remove(name) {
                Some(switch) if switch.revision == change.revision => switch,
                _ => match Switch::new(change, slices) {
                    Some(switch) => switch,
                    None => continue,
                },
            };
            if switch.before.is_none() {
                switch.before = slices.and_then(|slices| {
                    let baseline = if has_custom_thresholds(registry, change) {
                        Baseline::NewRelease
                    } else {
                        Baseline::OldReleases
                    };
                    BeforeSwitch::new(slices, change, baseline)
                });
            }
            self.switches.insert(name.to_owned(), switch);
        }
    }

    /// Returns a service's long windows, ending at `now`.
    pub fn windows(&self, service: &Service, now: Timestamp) -> LongWindows {
        let name = service.name().as_str();
        let Some(slices) = self.slices.get(name) else {
            return LongWindows::default();
        };
        let change = service.last_weight_change();

        let settled_at = change.map_or(Timestamp::UNIX_EPOCH, |change| {
            change.at.saturating_add(REPORT_DELAY)
        });
        let comparable_slices = slices
            .iter()
            .rev()
            .take_while(|slice| {
                slice.time.start >= settled_at && !slice.is_missing_release(service)
            })
            .count();

        let switch = self
            .switches
            .get(name)
            .filter(|switch| change.is_some_and(|change| change.revision == switch.revision));
        let outliers = self.outliers.get(name).map(ServiceOutliers::snapshot);
        let outliers = outliers.unwrap_or_default();
        LongWindows {
            all: build_windows(slices, slices.len(), now, &outliers),
            since_change: (comparable_slices < slices.len())
                .then(|| build_windows(slices, comparable_slices, now, &outliers)),
            before_switch: switch.and_then(|switch| switch.before.clone()),
            old_error_rate: switch
                .map(|switch| switch.old_error_rate)
                .filter(|rate| rate.requests > 0),
            outliers,
        }
    }
}

/// Returns the latest weight change if it was a switch to the deployed release within the last
/// hour.
fn tracked_switch(service: &Service, now: Timestamp) -> Option<&RouteChange> {
    let change = service.last_weight_change()?;
    let group = change.after.weights.only()?;
    if now.saturating_duration_since(change.at) > SWITCH_RETENTION {
        return None;
    }

    service.is_deployed(group).then_some(change)
}

/// Returns whether the new release was rolled out with `--threshold` or `--ignore`.
fn has_custom_thresholds(registry: &Registry, switch: &RouteChange) -> bool {
    let Some(rollout) = registry.rollouts().for_service(&switch.service).next() else {
        return false;
    };
    let canary_group = rollout.canary(&switch.service).map(|canary| &canary.group);
    let is_default = rollout.plan.thresholds.is_empty() && rollout.plan.ignore.is_empty();
    canary_group == switch.after.weights.only() && !is_default
}

/// Builds a window of each length from at most the newest `count` slices.
fn build_windows(
    slices: &VecDeque<Slice>,
    count: usize,
    now: Timestamp,
    outliers: &KnownOutliers,
) -> Vec<Window> {
    let mut windows = Vec::new();
    let mut groups = BTreeMap::<TargetGroup, Load>::new();
    let mut summed_slices = 0;
    for length in WINDOW_LENGTHS {
        let newest = slices.iter().rev().take(count);
        let window_slices =
            newest.take_while(|slice| slice.time.start.saturating_add(length) >= now);
        let Some(oldest) = window_slices.clone().last() else {
            continue;
        };

        // Windows are nested, so only add the slices that the previous one didn't cover.
        for slice in window_slices.clone().skip(summed_slices) {
            for (target, load) in &slice.groups {
                let sum = groups.entry(target.clone()).or_default();
                *sum = sum.merge(*load);
            }
            summed_slices += 1;
        }

        let earlier_loads = slices
            .iter()
            .rev()
            .skip(summed_slices)
            .flat_map(|slice| &slice.groups);
        windows.push(Window {
            length: now.saturating_duration_since(oldest.time.start),
            load: ServiceLoad {
                instances: sum_outliers(window_slices, outliers),
                prior_error_rate: earlier_loads
                    .map(|(_, load)| Rate::from_requests(load))
                    .sum(),
                groups: groups.clone(),
                ..ServiceLoad::default()
            },
        });
    }
    windows
}

/// Sums each outlier's traffic. No other instance's is needed, and summing them all is expensive.
fn sum_outliers<'a>(
    slices: impl Iterator<Item = &'a Slice> + Clone,
    outliers: &KnownOutliers,
) -> BTreeMap<GroupName, BTreeMap<InstanceId, Load>> {
    let mut by_group = BTreeMap::<GroupName, BTreeMap<InstanceId, Load>>::new();
    for outlier in &outliers.confirmed {
        let key = (outlier.group.clone(), outlier.id.clone());
        let mut sum = InstanceRequests::default();
        for requests in slices.clone().filter_map(|slice| slice.instances.get(&key)) {
            sum.add(*requests);
        }

        let load = Load {
            requests: sum.requests,
            errors: sum.errors,
            client_errors: sum.client_faults,
            ..Load::default()
        };
        let (group, id) = key;
        by_group.entry(group).or_default().insert(id, load);
    }
    by_group
}

// === impl LongWindows ===

impl LongWindows {
    pub(crate) fn comparable(&self) -> &[Window] {
        self.since_change.as_ref().unwrap_or(&self.all)
    }
}

// === impl Switch ===

impl Switch {
    fn new(change: &RouteChange, slices: Option<&VecDeque<Slice>>) -> Option<Self> {
        let group = change.after.weights.only()?;

        let mut old_error_rate = Rate::default();
        for slice in slices.into_iter().flatten().rev() {
            if old_error_rate.requests >= LAST_REQUESTS {
                break;
            }
            for (target, load) in &slice.groups {
                if target.as_ref() != Some(group) {
                    old_error_rate = old_error_rate.merge(Rate::from_requests(load));
                }
            }
        }

        Some(Self {
            revision: change.revision,
            before: None,
            old_error_rate,
        })
    }
}

// === impl BeforeSwitch ===

impl BeforeSwitch {
    /// Sums the pre-switch traffic to the `baseline` releases.
    fn new(slices: &VecDeque<Slice>, switch: &RouteChange, baseline: Baseline) -> Option<Self> {
        let new_release = switch.after.weights.only()?;
        let is_in_baseline = |group: Option<&GroupName>| match baseline {
            Baseline::OldReleases => group != Some(new_release),
            Baseline::NewRelease => group == Some(new_release),
        };

        let old_weights = &switch.before.as_ref()?.weights;
        let (group, _) = old_weights
            .iter()
            .filter(|(group, _)| is_in_baseline(Some(*group)))
            .max_by_key(|(_, weight)| *weight)?;

        let earlier_slices = slices.iter().filter(|slice| slice.time.end <= switch.at);
        let start = earlier_slices.clone().next()?.time.start;
        let end = earlier_slices.clone().next_back()?.time.end;
        let length = end.saturating_duration_since(start);
        let loads = earlier_slices.flat_map(|slice| &slice.groups);
        let requests: f64 = loads.clone().map(|(_, load)| load.requests as f64).sum();

        let baseline_loads = loads.filter(|(target, _)| is_in_baseline(target.as_ref()));
        Some(Self {
            group: group.clone(),
            load: baseline_loads.map(|(_, load)| load).sum(),
            requests_per_second: 1e3 * requests / length.as_millis().max(1) as f64,
        })
    }
}

// === impl Slice ===

impl Slice {
    fn add(&mut self, load: &ServiceLoad) {
        for (target, group_load) in &load.groups {
            match self.groups.iter_mut().find(|(group, _)| group == target) {
                Some((_, sum)) => *sum = sum.merge(*group_load),
                None => {
                    self.groups.reserve_exact(1);
                    self.groups.push((target.clone(), *group_load));
                }
            }
        }

        for (group, instances) in &load.instances {
            for (id, load) in instances.iter().filter(|(_, load)| load.has_faults()) {
                let sum = self
                    .instances
                    .entry((group.clone(), id.clone()))
                    .or_default();
                sum.add(InstanceRequests {
                    requests: load.requests,
                    errors: load.errors,
                    client_faults: load.client_faults(),
                });
            }
        }
    }

    /// Returns whether a release received no traffic in this slice, even though its weight made
    /// some traffic almost certain.
    fn is_missing_release(&self, service: &Service) -> bool {
        let requests = |(_, load): &(TargetGroup, Load)| Fault::Failure.rate(load).requests;
        let total = self
            .groups
            .iter()
            .map(requests)
            .fold(0, u64::saturating_add);

        let mut weights = service
            .route()
            .into_iter()
            .flat_map(|route| route.weights.iter());
        weights.any(|(group, weight)| {
            let mut group_entries = self
                .groups
                .iter()
                .filter(|(target, _)| target.as_ref() == Some(group));
            group_entries.all(|entry| requests(entry) == 0)
                && misses_share(0, total, f64::from(weight) / f64::from(WHOLE))
        })
    }
}

impl InstanceRequests {
    fn add(&mut self, other: InstanceRequests) {
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors);
        self.client_faults = self.client_faults.saturating_add(other.client_faults);
    }
}
