//! The calls to each service in the last 10 minutes, as the long windows of its alarms.
//!
//! It has only the calls that followed the weights, and knows neither methods nor identities.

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
use crate::outliers::solo::{SoloAges, SoloTracker};
use crate::rate::{FAILURES_MIN, FAULT_ALARM_THRESHOLD, Fault, Rate, misses_share};
use crate::service_load::ServiceLoad;

/// The lengths of the long windows. They consist of whole slices, so they can be a little shorter.
const WINDOWS: [Duration; 3] = [Duration::from_secs(60), Duration::from_secs(180), RETENTION];
const RETENTION: Duration = Duration::from_secs(600);
const SLICE: Duration = Duration::from_secs(20);

/// Callers report once a second, so calls from before a change arrive for some time after it.
const REPORT_DELAY: Duration = Duration::from_secs(2);

/// For how long a release that has got all calls is compared with those that it has replaced.
const SWITCH_TRACKING: Duration = Duration::from_secs(3_600);

/// The failures on each side of a switch are known from at least so many calls. After the switch,
/// they are also counted for at least this time.
const AROUND_SWITCH_REQUESTS: u64 = 30;
const AFTER_SWITCH: Duration = Duration::from_secs(30);

/// The calls of all services.
#[derive(Debug, Default)]
pub struct RecentHistory {
    /// The slices of each service, the oldest first.
    slices: HashMap<String, VecDeque<Slice>>,
    /// The instances of each service that had faults while they were alone.
    solo: HashMap<String, SoloTracker>,
    /// The last switch of each service, while it is watched.
    switches: HashMap<String, Switch>,
}

/// A change of the last hour that gave all calls to a newer release.
#[derive(Debug)]
struct Switch {
    revision: Revision,
    at: Timestamp,
    group: GroupName,
    before: Option<BeforeSwitch>,
    /// The failures around the switch. `None` if this replica has not seen the first calls after
    /// it.
    around: Option<AroundSwitch>,
}

/// The failures just before and just after a switch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AroundSwitch {
    /// The last calls to the replaced releases.
    pub(crate) before: Rate,
    /// The first calls to the new release.
    pub(crate) after: Rate,
}

/// The long windows of one service, the shortest first.
#[derive(Debug, Default)]
pub struct LongWindows {
    pub(crate) all: Vec<Window>,
    /// The windows without the time before the last change of the weights, or before the last gap
    /// in the calls of a release. Releases can be compared only in these windows. `None` if no time
    /// had to be left out, so that `all` can be used.
    pub(crate) since_change: Option<Vec<Window>>,
    pub(crate) before_switch: Option<BeforeSwitch>,
    pub(crate) around_switch: Option<AroundSwitch>,
    pub(crate) solo: SoloAges,
}

#[derive(Debug)]
pub(crate) struct Window {
    pub(crate) length: Duration,
    pub(crate) load: ServiceLoad,
}

/// The calls of the replaced releases in the 10 minutes before a switch. If a plan has accepted
/// that the new release differs from them, these are instead the new release's own calls before the
/// switch.
#[derive(Clone, Debug)]
pub(crate) struct BeforeSwitch {
    /// The release with the highest weight among those whose calls are in `load`.
    pub(crate) group: GroupName,
    pub(crate) load: Load,
    /// The calls to all releases in each second.
    pub(crate) rate: f64,
}

#[derive(Debug, Default)]
struct Slice {
    time: Range<Timestamp>,
    groups: Vec<(TargetGroup, Load)>,
    instances: BTreeMap<(GroupName, InstanceId), InstanceRequests>,
}

/// The counts of one instance. A [`Load`] is not used here, because its histogram makes it far
/// larger.
#[derive(Clone, Copy, Debug, Default)]
struct InstanceRequests {
    requests: u64,
    errors: u64,
    client_faults: u64,
}

// === impl RecentHistory ===

impl RecentHistory {
    /// Adds the calls of a period.
    pub fn add(&mut self, service: &str, period: Range<Timestamp>, load: &ServiceLoad) {
        if let Some(switch) = self.switches.get_mut(service) {
            switch.add(period.end, load);
        }

        let slices = self.slices.entry(service.to_owned()).or_default();
        let solo = self.solo.entry(service.to_owned()).or_default();
        solo.add(period.end, load, |group, id| {
            let mut instances = slices.iter().flat_map(|slice| slice.instances.keys());
            instances.any(|(other_group, other)| other_group == group && other != id)
        });

        match slices.back_mut() {
            Some(last) if period.end <= last.time.start.saturating_add(SLICE) => {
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

    /// Drops the old slices. It also drops those of the future, because the clock can be set back.
    pub fn expire(&mut self, now: Timestamp) {
        let retained = now.saturating_sub(RETENTION)..=now;
        self.slices.retain(|_, slices| {
            slices.retain(|slice| retained.contains(&slice.time.end));
            !slices.is_empty()
        });
        self.solo.retain(|service, solo| {
            solo.expire(&retained);
            self.slices.contains_key(service)
        });
    }

    /// Keeps the calls from before each switch to a new release, for an hour.
    pub fn track_switches(&mut self, registry: &Registry, now: Timestamp) {
        let mut known = std::mem::take(&mut self.switches);
        for service in registry.services() {
            let Some(switch) = tracked_switch(service, now) else {
                continue;
            };

            let name = service.name().as_str();
            let slices = self.slices.get(name);
            let mut tracked = match known.remove(name) {
                Some(tracked) if tracked.revision == switch.revision => tracked,
                _ => match Switch::new(switch, slices, now) {
                    Some(tracked) => tracked,
                    None => continue,
                },
            };
            if tracked.before.is_none() {
                tracked.before = slices.and_then(|slices| {
                    BeforeSwitch::new(slices, switch, has_custom_thresholds(registry, switch))
                });
            }
            self.switches.insert(name.to_owned(), tracked);
        }
    }

    /// The long windows of a service that end at `now`.
    pub fn windows(&self, service: &Service, now: Timestamp) -> LongWindows {
        let name = service.name().as_str();
        let Some(slices) = self.slices.get(name) else {
            return LongWindows::default();
        };
        let change = service.last_weight_change();

        let changed = change.map_or(Timestamp::UNIX_EPOCH, |change| {
            change.at.saturating_add(REPORT_DELAY)
        });
        let comparable = slices
            .iter()
            .rev()
            .take_while(|slice| slice.time.start >= changed && !slice.is_missing_release(service))
            .count();

        let switch = self
            .switches
            .get(name)
            .filter(|switch| change.is_some_and(|change| change.revision == switch.revision));
        let solo = self.solo.get(name).map(|solo| solo.ages(now));
        LongWindows {
            all: windows(slices, slices.len(), now),
            since_change: (comparable < slices.len()).then(|| windows(slices, comparable, now)),
            before_switch: switch.and_then(|switch| switch.before.clone()),
            around_switch: switch.and_then(|switch| switch.around),
            solo: solo.unwrap_or_default(),
        }
    }
}

/// The change of the last hour that gave all calls to a newer release.
fn tracked_switch(service: &Service, now: Timestamp) -> Option<&RouteChange> {
    let change = service.last_weight_change()?;
    let group = change.after.weights.only()?;
    if now.saturating_duration_since(change.at) > SWITCH_TRACKING {
        return None;
    }

    let mut replaced = change.before.as_ref()?.weights.iter();
    let is_rollback = replaced.any(|(other, _)| service.is_older(group, other));
    (!is_rollback).then_some(change)
}

/// Whether the release of a switch was judged by a plan that may have accepted a difference.
fn has_custom_thresholds(registry: &Registry, switch: &RouteChange) -> bool {
    let Some(rollout) = registry.rollouts().for_service(&switch.service).next() else {
        return false;
    };
    let canary_group = rollout.canary(&switch.service).map(|canary| &canary.group);
    let is_default = rollout.plan.thresholds.is_empty() && rollout.plan.ignore.is_empty();
    canary_group == switch.after.weights.only() && !is_default
}

/// Sums up the newest `count` slices, for each length of a window.
fn windows(slices: &VecDeque<Slice>, count: usize, now: Timestamp) -> Vec<Window> {
    let mut windows = Vec::new();
    let mut groups = BTreeMap::<TargetGroup, Load>::new();
    let mut summed = 0;
    for length in WINDOWS {
        let newest = slices.iter().rev().take(count);
        let within = newest.take_while(|slice| slice.time.start.saturating_add(length) >= now);
        let Some(oldest) = within.clone().last() else {
            continue;
        };

        // Each window contains the shorter ones, so only the additional slices are added.
        for slice in within.clone().skip(summed) {
            for (target, load) in &slice.groups {
                let sum = groups.entry(target.clone()).or_default();
                *sum = sum.merge(*load);
            }
            summed += 1;
        }

        let earlier = slices
            .iter()
            .rev()
            .skip(summed)
            .flat_map(|slice| &slice.groups);
        windows.push(Window {
            length: now.saturating_duration_since(oldest.time.start),
            load: ServiceLoad {
                instances: instances(within, &groups),
                earlier: earlier.map(|(_, load)| Rate::from_requests(load)).sum(),
                groups: groups.clone(),
                ..ServiceLoad::default()
            },
        });
    }
    windows
}

/// The calls to each instance. This is most of the work, so it is done only if a group has enough
/// faults for an alarm.
fn instances<'a>(
    slices: impl Iterator<Item = &'a Slice>,
    groups: &BTreeMap<TargetGroup, Load>,
) -> BTreeMap<GroupName, BTreeMap<InstanceId, Load>> {
    let mut by_group = BTreeMap::<GroupName, BTreeMap<InstanceId, Load>>::new();
    let mut rates = groups.values().map(|load| Fault::Unsuccessful.rate(load));
    if !rates
        .any(|rate| rate.faults >= FAILURES_MIN && rate.fraction() > FAULT_ALARM_THRESHOLD.margin)
    {
        return by_group;
    }

    let mut sums = BTreeMap::<&(GroupName, InstanceId), InstanceRequests>::new();
    for (instance, requests) in slices.flat_map(|slice| &slice.instances) {
        sums.entry(instance).or_default().add(*requests);
    }
    for ((group, id), sum) in sums {
        let load = Load {
            requests: sum.requests,
            errors: sum.errors,
            client_errors: sum.client_faults,
            ..Load::default()
        };
        by_group
            .entry(group.clone())
            .or_default()
            .insert(id.clone(), load);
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
    fn new(change: &RouteChange, slices: Option<&VecDeque<Slice>>, now: Timestamp) -> Option<Self> {
        let group = change.after.weights.only()?;

        let mut before = Rate::default();
        for slice in slices.into_iter().flatten().rev() {
            if before.requests >= AROUND_SWITCH_REQUESTS {
                break;
            }
            for (target, load) in &slice.groups {
                if target.as_ref() != Some(group) {
                    before = before.merge(Rate::from_requests(load));
                }
            }
        }

        let is_new = now.saturating_duration_since(change.at) <= AFTER_SWITCH;
        Some(Self {
            revision: change.revision,
            at: change.at,
            group: group.clone(),
            before: None,
            around: is_new.then_some(AroundSwitch {
                before,
                after: Rate::default(),
            }),
        })
    }

    /// Adds the calls of a period that has ended at `end`, if they are among the first ones.
    fn add(&mut self, end: Timestamp, load: &ServiceLoad) {
        if let Some(around) = &mut self.around
            && (end <= self.at.saturating_add(AFTER_SWITCH)
                || around.after.requests < AROUND_SWITCH_REQUESTS)
            && let Some(load) = load.groups.get(&Some(self.group.clone()))
        {
            around.after = around.after.merge(Rate::from_requests(load));
        }
    }
}

// === impl BeforeSwitch ===

impl BeforeSwitch {
    /// Sums up the calls of the replaced releases before a switch. If the new release `is_accepted`
    /// with its differences, its own calls are summed up instead.
    fn new(slices: &VecDeque<Slice>, switch: &RouteChange, is_accepted: bool) -> Option<Self> {
        let new = switch.after.weights.only()?;
        let compared = switch
            .before
            .as_ref()?
            .weights
            .iter()
            .filter(|(group, _)| (*group == new) == is_accepted);
        let (group, _) = compared.max_by_key(|(_, weight)| *weight)?;

        let before = slices.iter().filter(|slice| slice.time.end <= switch.at);
        let start = before.clone().next()?.time.start;
        let end = before.clone().next_back()?.time.end;
        let length = end.saturating_duration_since(start);
        let loads = before.flat_map(|slice| &slice.groups);
        let requests: f64 = loads.clone().map(|(_, load)| load.requests as f64).sum();

        let baseline = loads.filter(|(target, _)| (target.as_ref() == Some(new)) == is_accepted);
        Some(Self {
            group: group.clone(),
            load: baseline.map(|(_, load)| load).sum(),
            rate: 1e3 * requests / length.as_millis().max(1) as f64,
        })
    }
}

// === impl Slice ===

impl Slice {
    fn add(&mut self, load: &ServiceLoad) {
        for (target, more) in &load.groups {
            match self.groups.iter_mut().find(|(known, _)| known == target) {
                Some((_, sum)) => *sum = sum.merge(*more),
                None => {
                    self.groups.reserve_exact(1);
                    self.groups.push((target.clone(), *more));
                }
            }
        }

        for (group, instances) in &load.instances {
            for (id, load) in instances {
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

    /// Whether a release with weight had no call, although chance does not explain that.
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
    fn add(&mut self, more: InstanceRequests) {
        self.requests = self.requests.saturating_add(more.requests);
        self.errors = self.errors.saturating_add(more.errors);
        self.client_faults = self.client_faults.saturating_add(more.client_faults);
    }
}
