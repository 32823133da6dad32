//! Load reports of callers, by service.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::time::Duration;

use trimtab_registry::name::{GroupName, InstanceId, ServiceName};

use crate::callers::connected::Callers;
use crate::load::group_load::{LOAD_WINDOW, Load, Window};

/// The called group; `None` if the calls found no instance.
pub type Called = Option<GroupName>;

/// How often callers report their calls.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Time after a change of the route until the window has only newer calls.
const SETTLED_AFTER: Duration = LOAD_WINDOW.saturating_add(REPORT_INTERVAL);

/// Number of reports that one stream may send at once. Callers with calls to many groups send
/// several each second.
const REPORTS_AT_ONCE: u32 = 20;

/// Minimum time between two reports of one stream, on average.
const REPORT_PAUSE: Duration = Duration::from_millis(100);

/// Limits how often one stream reports.
#[derive(Debug, Default)]
pub struct ReportLimit {
    /// When the reports so far were due, at the highest rate.
    due: Duration,
}

impl ReportLimit {
    /// Whether a report counts.
    pub fn allows(&mut self, now: Duration) -> bool {
        let due = self.due.max(now) + REPORT_PAUSE;
        let is_allowed = due <= now + REPORT_PAUSE * REPORTS_AT_ONCE;
        if is_allowed {
            self.due = due;
        }
        is_allowed
    }
}

/// Reports of the last seconds.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    loads: HashMap<ServiceName, HashMap<Called, Window>>,
    /// Routes that changed within [`SETTLED_AFTER`], and when; the oldest first.
    rerouted: VecDeque<(Duration, ServiceName)>,
    /// Services with a group that has a weight but no ready instance.
    unserved: HashSet<ServiceName>,
    losses: HashMap<ServiceName, Loss>,
    instance_errors: HashMap<ServiceName, HashMap<InstanceId, Window>>,
    /// The calls of each identity that reported failed calls.
    callers: HashMap<ServiceName, HashMap<String, HashMap<Called, Window>>>,
}

/// Maximum number of instances and of identities whose failed calls are counted for a service.
const FAILING_MAX: usize = 64;

/// Makes room for one more key: forgets the one with the fewest errors.
fn make_room<K: Clone + Eq + Hash, V>(counts: &mut HashMap<K, V>, errors: impl Fn(&V) -> u64) {
    if counts.len() < FAILING_MAX {
        return;
    }
    let fewest = counts.iter().min_by_key(|(_, count)| errors(count));
    if let Some(fewest) = fewest.map(|(key, _)| key.clone()) {
        counts.remove(&fewest);
    }
}

/// A loss of instances in a service that has only one group with weight.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Loss {
    /// When the last of these instances stopped sending keepalives.
    pub at: Duration,
    /// The capacity of the group before.
    pub capacity: u64,
}

/// How long a loss of instances is remembered.
const LOSS_MEMORY: Duration = Duration::from_secs(600);

impl Reports {
    /// Counts the calls of one identity, from its first failed call on.
    fn add_caller(
        &mut self,
        now: Duration,
        identity: &str,
        service: &ServiceName,
        called: &Called,
        load: Load,
    ) {
        let is_known =
            (self.callers.get(service)).is_some_and(|callers| callers.contains_key(identity));
        if !is_known && load.errors == 0 {
            return;
        }
        let callers = self.callers.entry(service.clone()).or_default();
        if !is_known {
            make_room(callers, |groups| {
                groups
                    .values()
                    .map(|report| report.errors(now))
                    .fold(0, u64::saturating_add)
            });
        }
        let groups = callers.entry(identity.to_owned()).or_default();
        let load = Load {
            calls: load.calls,
            errors: load.errors,
            ..Load::default()
        };
        groups.entry(called.clone()).or_default().add(now, load);
    }
}

impl Callers {
    /// Adds the loads of a report. Each group or service must exist, which limits the memory.
    /// `identity` is that of the caller.
    pub fn report(
        &self,
        now: Duration,
        identity: Option<&str>,
        loads: impl IntoIterator<Item = (ServiceName, Called, Load)>,
    ) {
        let reports = &mut *self.reports();
        let mut loads: Vec<_> = loads.into_iter().collect();
        // From its first failed call on, all calls of an identity are counted.
        loads.sort_by_key(|(_, _, load)| Reverse(load.errors));
        for (service, called, load) in loads {
            if let Some(identity) = identity {
                reports.add_caller(now, identity, &service, &called, load);
            }
            let groups = reports.loads.entry(service).or_default();
            groups.entry(called).or_default().add(now, load);
        }
    }

    /// Removes reports of groups that ended.
    pub fn retain_groups(&self, service: &ServiceName, keep: impl Fn(&Called) -> bool) {
        let reports = &mut *self.reports();
        if let Some(callers) = reports.callers.get_mut(service) {
            callers.retain(|_, groups| {
                groups.retain(|called, _| keep(called));
                !groups.is_empty()
            });
        }
        let loads = &mut reports.loads;
        if let Some(groups) = loads.get_mut(service) {
            groups.retain(|called, _| keep(called));
            if groups.is_empty() {
                loads.remove(service);
                reports.instance_errors.remove(service);
                reports.callers.remove(service);
            }
        }
    }

    pub fn loads(&self, now: Duration, service: &ServiceName) -> Vec<(Called, Load)> {
        let reports = self.reports();
        let groups = reports.loads.get(service).into_iter().flatten();
        groups
            .map(|(called, window)| (called.clone(), window.sum(now)))
            .collect()
    }

    /// Adds the failed calls of a report. Each instance must exist.
    pub fn report_errors(&self, now: Duration, failed: Vec<(ServiceName, InstanceId, u64)>) {
        let reports = &mut *self.reports();
        for (service, instance, errors) in failed {
            let instances = reports.instance_errors.entry(service).or_default();
            if !instances.contains_key(&instance) {
                make_room(instances, |window| window.errors(now));
            }
            let load = Load {
                calls: errors,
                errors,
                ..Load::default()
            };
            instances.entry(instance).or_default().add(now, load);
        }
    }

    /// Failed calls to a service within the window, by instance.
    pub fn instance_errors(&self, now: Duration, service: &ServiceName) -> Vec<(InstanceId, u64)> {
        let reports = self.reports();
        let instances = reports.instance_errors.get(service).into_iter().flatten();
        let errors = instances.map(|(instance, window)| (instance.clone(), window.errors(now)));
        errors.filter(|(_, errors)| *errors > 0).collect()
    }

    /// The calls within the window of each identity that reported failed calls to a service. They
    /// have no latencies.
    pub fn caller_loads(
        &self,
        now: Duration,
        service: &ServiceName,
    ) -> Vec<(String, Called, Load)> {
        let reports = self.reports();
        let callers = reports.callers.get(service).into_iter().flatten();
        let loads = callers.flat_map(|(identity, groups)| {
            groups
                .iter()
                .map(|(called, window)| (identity.clone(), called.clone(), window.sum(now)))
        });
        loads.filter(|(_, _, load)| load.calls > 0).collect()
    }

    /// The route of a service changed.
    pub fn rerouted(&self, now: Duration, service: &ServiceName) {
        let Reports {
            rerouted, losses, ..
        } = &mut *self.reports();
        // Its capacity was that of another group.
        losses.remove(service);
        while let Some((at, _)) = rerouted.front()
            && now.saturating_sub(*at) >= SETTLED_AFTER
        {
            rerouted.pop_front();
        }
        rerouted.push_back((now, service.clone()));
    }

    /// Records whether all groups with weight have a ready instance. When they have one again,
    /// calls go to other groups than before, as after a change of the route.
    pub fn served(&self, now: Duration, service: &ServiceName, is_served: bool) {
        if !is_served {
            self.reports().unserved.insert(service.clone());
            return;
        }
        let was_unserved = self.reports().unserved.remove(service);
        if was_unserved {
            self.rerouted(now, service);
        }
    }

    /// Records that instances of the only group with weight stopped sending keepalives. `capacity`
    /// is the capacity of the group before that.
    pub fn lost(&self, now: Duration, service: &ServiceName, capacity: u64) {
        let losses = &mut self.reports().losses;
        losses.retain(|_, loss| now.saturating_sub(loss.at) < LOSS_MEMORY);
        let before = losses.get(service).map_or(0, |loss| loss.capacity);
        let capacity = capacity.max(before);
        losses.insert(service.clone(), Loss { at: now, capacity });
    }

    /// The last loss of instances, if it was within 10 minutes.
    pub fn loss(&self, now: Duration, service: &ServiceName) -> Option<Loss> {
        let loss = self.reports().losses.get(service).copied();
        loss.filter(|loss| now.saturating_sub(loss.at) < LOSS_MEMORY)
    }

    /// Time until the window has no call from before the last change of the route.
    pub fn settles_within(&self, now: Duration, service: &ServiceName) -> Duration {
        let reports = self.reports();
        let mut newest_first = reports.rerouted.iter().rev();
        let last = newest_first.find(|(_, rerouted)| rerouted == service);
        last.map_or(Duration::ZERO, |(at, _)| {
            SETTLED_AFTER.saturating_sub(now.saturating_sub(*at))
        })
    }
}

#[cfg(test)]
mod tests {
    use trimtab_proto::latency::Latencies;

    use super::*;

    fn catalog() -> ServiceName {
        ServiceName::parse("catalog").expect("valid")
    }

    fn v1() -> Called {
        Some(GroupName::parse("v1").expect("valid"))
    }

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn calls(calls: u64, errors: u64, age_ms: u64) -> Load {
        Load {
            calls,
            errors,
            latency_total: Duration::from_millis(calls),
            latencies: Latencies::from_counts(&[0, calls as u32]).expect("few"),
            last_call_age: Some(Duration::from_millis(age_ms)),
        }
    }

    #[test]
    fn load_is_counted_for_ten_seconds_and_its_last_call_remembered_for_longer() {
        let callers = Callers::default();
        callers.report(at(100), None, [(catalog(), v1(), calls(10, 1, 500))]);
        callers.report(at(105), None, [(catalog(), v1(), calls(5, 0, 100))]);

        let load = callers.loads(at(106), &catalog())[0].1;
        assert_eq!((load.calls, load.errors), (15, 1));
        assert_eq!(load.latencies.to_counts(), [0, 15]);
        assert_eq!(load.last_call_age, Some(Duration::from_millis(1_100)));

        let load = callers.loads(at(112), &catalog())[0].1;
        assert_eq!((load.calls, load.errors), (5, 0));
        assert_eq!(load.latencies.to_counts(), [0, 5]);

        let load = callers.loads(at(300), &catalog())[0].1;
        assert_eq!(load.calls, 0);
        assert_eq!(load.last_call_age, Some(Duration::from_millis(195_100)));

        callers.retain_groups(&catalog(), |_| false);
        assert!(callers.loads(at(300), &catalog()).is_empty());
    }

    #[test]
    fn callers_that_report_most_errors_are_remembered() {
        let callers = Callers::default();
        let report = |caller: usize, errors| {
            let identity = format!("spiffe://trimtab/service/{caller}");
            let load = calls(errors, errors, 0);
            callers.report(at(100), Some(&identity), [(catalog(), v1(), load)]);
        };
        report(0, 1_000);
        (1..=FAILING_MAX).for_each(|caller| report(caller, 1));
        report(0, 1_000);
        let reported = callers.caller_loads(at(101), &catalog());
        assert_eq!(reported.len(), FAILING_MAX);
        let most = reported.iter().max_by_key(|(_, _, load)| load.errors);
        let most = most.map(|(identity, _, load)| (identity.as_str(), load.errors));
        assert_eq!(most, Some(("spiffe://trimtab/service/0", 2_000)));
        assert_eq!(callers.caller_loads(at(111), &catalog()), []);
    }

    #[test]
    fn calls_of_an_identity_are_forgotten_with_the_group() {
        let callers = Callers::default();
        let loads = [v1(), None].map(|called| (catalog(), called, calls(5, 5, 0)));
        callers.report(at(100), Some("spiffe://trimtab/service/web"), loads);
        assert_eq!(callers.caller_loads(at(100), &catalog()).len(), 2);
        callers.retain_groups(&catalog(), Option::is_none);
        assert_eq!(callers.caller_loads(at(100), &catalog()).len(), 1);
    }

    #[test]
    fn stream_reports_at_most_ten_times_per_second_on_average() {
        let mut limit = ReportLimit::default();
        let mut allowed = |now| (0..1_000).filter(|_| limit.allows(now)).count();
        assert_eq!(allowed(at(5)), 20);
        assert_eq!(allowed(at(5)), 0);
        assert_eq!(allowed(at(6)), 10);
        assert_eq!(allowed(at(60)), 20);
    }

    #[test]
    fn report_without_calls_does_not_look_like_a_call() {
        let callers = Callers::default();
        callers.report(at(1), None, [(catalog(), v1(), Load::default())]);
        assert_eq!(callers.loads(at(1), &catalog())[0].1.last_call_age, None);
    }

    #[test]
    fn window_settles_anew_when_a_group_with_weight_is_ready_again() {
        let callers = Callers::default();
        callers.served(at(5), &catalog(), true);
        callers.served(at(6), &catalog(), false);
        assert_eq!(callers.settles_within(at(6), &catalog()), at(0));
        callers.served(at(30), &catalog(), true);
        assert_eq!(callers.settles_within(at(31), &catalog()), at(10));
    }

    #[test]
    fn loss_is_measured_by_the_capacity_before_the_first_instance_left() {
        let callers = Callers::default();
        callers.lost(at(5), &catalog(), 1_000);
        callers.lost(at(15), &catalog(), 700);
        let loss = callers.loss(at(20), &catalog()).expect("remembered");
        assert_eq!((loss.at, loss.capacity), (at(15), 1_000));
        assert_eq!(callers.loss(at(615), &catalog()), None);
        callers.lost(at(700), &catalog(), 1_000);
        callers.rerouted(at(701), &catalog());
        assert_eq!(callers.loss(at(702), &catalog()), None);
    }

    #[test]
    fn window_has_no_call_from_before_a_change_eleven_seconds_later() {
        let callers = Callers::default();
        assert_eq!(callers.settles_within(at(5), &catalog()), at(0));
        callers.rerouted(at(5), &catalog());
        callers.rerouted(at(10), &catalog());
        assert_eq!(callers.settles_within(at(10), &catalog()), at(11));
        assert_eq!(callers.settles_within(at(20), &catalog()), at(1));
        assert_eq!(callers.settles_within(at(21), &catalog()), at(0));
    }
}
