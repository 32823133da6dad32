//! Adds up the load reports that this replica gets, by group, instance and identity.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use parking_lot::Mutex;
use trimtab_load::load::{Called, Load};
use trimtab_load::totals::Series;
use trimtab_proto::COUNTED_INSTANCES_MAX;
use trimtab_proto::internal::v1::{LoadResponse, LoadTotals};
use trimtab_registry::name::{GroupName, InstanceId, ServiceName};
use trimtab_registry::service::Service;
use trimtab_registry::view::ServiceView;

use crate::load::drained_groups::DrainedGroups;

/// Maximum number of instances and of identities whose failed calls are counted for a service.
const FAILING_MAX: usize = COUNTED_INSTANCES_MAX;

/// The totals of this replica.
#[derive(Debug)]
pub struct Reports {
    /// Tells these totals from those of an earlier run of the replica.
    process_id: u64,
    services: Mutex<HashMap<ServiceName, ServiceTotals>>,
    drained: Mutex<HashMap<ServiceName, DrainedGroups>>,
}

/// What a load in a report is about.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Subject {
    pub service: ServiceName,
    /// Whether the calls named their group or matched a rule, instead of following the weights.
    pub is_by_name: bool,
    pub called: Called,
    /// If set, the load has only the calls to this instance. The load of its group has them too.
    pub instance: Option<InstanceId>,
}

#[derive(Debug, Default)]
struct ServiceTotals {
    by_weight: Totals,
    by_name: Totals,
}

#[derive(Debug, Default)]
struct Totals {
    groups: HashMap<Called, Series>,
    /// Callers may name no instance for a successful call.
    instances: HashMap<(Called, InstanceId), Series>,
    /// The calls of each identity from its first fault on, without latencies.
    identities: HashMap<String, HashMap<Called, Series>>,
}

// === impl Subject ===

impl Subject {
    /// Calls that were made with this view. Those to `GROUP.SERVICE` count for the service.
    pub fn new(view: &ServiceView, called: Called) -> Subject {
        Subject {
            service: view.group_of.as_ref().unwrap_or(&view.service).clone(),
            is_by_name: view.group_of.is_some(),
            called,
            instance: None,
        }
    }

    /// Counts the calls like calls by name, if a rule has routed them.
    #[must_use]
    pub fn by_rule(mut self, is_by_rule: bool) -> Subject {
        self.is_by_name |= is_by_rule;
        self
    }
}

// === impl Reports ===

impl Default for Reports {
    fn default() -> Reports {
        Reports {
            process_id: rand::random(),
            services: Mutex::default(),
            drained: Mutex::default(),
        }
    }
}

impl Reports {
    /// Adds the loads of a report. Each subject must exist, which limits the memory. `identity` is
    /// that of the caller.
    pub fn report(
        &self,
        now: Duration,
        identity: Option<&str>,
        loads: impl IntoIterator<Item = (Subject, Load)>,
    ) {
        let mut loads: Vec<_> = loads.into_iter().collect();
        for (subject, load) in &mut loads {
            if load.unreachable > 0 && self.is_drained(now, subject) {
                load.unreachable = 0;
            }
        }
        // Faults come first, so that the other calls of the report count for the identity too.
        loads.sort_by_key(|(_, load)| Reverse(load.faults()));
        let mut services = self.services.lock();
        for (subject, load) in loads {
            let service = services.entry(subject.service).or_default();
            let totals = match (subject.is_by_name, &subject.called) {
                (false, _) => &mut service.by_weight,
                (true, Some(_)) => &mut service.by_name,
                // A group without instances does not make the service fail.
                (true, None) => continue,
            };
            if let Some(instance) = subject.instance {
                totals.add_to_instance(now, (subject.called, instance), &load);
                continue;
            }
            if let Some(identity) = identity {
                totals.add_to_identity(now, identity, &subject.called, &load);
            }
            totals
                .groups
                .entry(subject.called)
                .or_default()
                .add(now, &load);
        }
    }

    fn is_drained(&self, now: Duration, subject: &Subject) -> bool {
        let drained = self.drained.lock();
        let found = drained.get(&subject.service).zip(subject.called.as_ref());
        found.is_some_and(|(groups, group)| groups.contains(now, group))
    }

    /// Records which groups of a service are drained. `is_served`: each group with weight has a
    /// ready instance. Then no drain begins, which saves counting the instances.
    pub fn update_drains(&self, now: Duration, service: &Service, is_served: bool) {
        let mut drained = self.drained.lock();
        let known = drained.remove(service.name());
        if let Some(mut groups) = known.or_else(|| (!is_served).then(DrainedGroups::default)) {
            groups.update(now, service);
            if !groups.is_empty() {
                drained.insert(service.name().clone(), groups);
            }
        }
    }

    /// Forgets the drains of a service that has ended.
    pub fn forget_drains(&self, service: &ServiceName) {
        self.drained.lock().remove(service);
    }

    /// Removes the totals of groups that ended.
    pub fn retain_groups(&self, service: &ServiceName, keep: impl Fn(&Called) -> bool) {
        let mut services = self.services.lock();
        let Some(ServiceTotals { by_weight, by_name }) = services.get_mut(service) else {
            return;
        };
        by_weight.retain_groups(&keep);
        by_name.retain_groups(&keep);
        if by_weight.groups.is_empty() && by_name.groups.is_empty() {
            services.remove(service);
        }
    }

    pub fn totals(&self, now: Duration, services: &[ServiceName]) -> LoadResponse {
        let mut response = LoadResponse {
            process_id: self.process_id,
            ..LoadResponse::default()
        };
        for service in services {
            let of_service = |message| LoadTotals {
                service: service.to_string(),
                ..message
            };
            // One service at a time, because the Raft thread takes this lock.
            if let Some(ServiceTotals { by_weight, by_name }) = self.services.lock().get(service) {
                response
                    .totals
                    .extend(by_weight.messages(now).map(of_service));
                response
                    .by_name
                    .extend(by_name.messages(now).map(of_service));
            }
        }
        response
    }

    /// The totals of the calls that followed the weights, of each group with a recent call.
    pub fn active_groups(&self, now: Duration) -> LoadResponse {
        let names: Vec<ServiceName> = self.services.lock().keys().cloned().collect();
        let mut totals = Vec::new();
        for name in names {
            let services = self.services.lock();
            let groups = services.get(&name).map(|service| &service.by_weight.groups);
            let groups = groups.into_iter().flatten();
            let active = groups.filter(|(_, series)| series.is_active(now));
            totals.extend(active.map(|(called, series)| LoadTotals {
                service: name.to_string(),
                ..group_message(now, called, series)
            }));
        }
        LoadResponse {
            process_id: self.process_id,
            totals,
            by_name: Vec::new(),
        }
    }
}

// === impl Totals ===

impl Totals {
    fn retain_groups(&mut self, keep: impl Fn(&Called) -> bool) {
        self.identities.retain(|_, groups| {
            groups.retain(|called, _| keep(called));
            !groups.is_empty()
        });
        self.instances.retain(|(called, _), _| keep(called));
        self.groups.retain(|called, _| keep(called));
    }

    fn add_to_instance(&mut self, now: Duration, instance: (Called, InstanceId), load: &Load) {
        if !self.instances.contains_key(&instance) {
            make_room(&mut self.instances, |series| {
                (series.recent_errors(now), series.recent_calls(now))
            });
        }
        self.instances.entry(instance).or_default().add(now, load);
    }

    fn add_to_identity(&mut self, now: Duration, identity: &str, called: &Called, load: &Load) {
        if !self.identities.contains_key(identity) {
            if load.faults() == 0 {
                return;
            }
            make_room(&mut self.identities, |groups| {
                let errors = groups.values().map(|series| series.recent_errors(now));
                errors.fold(0, u64::saturating_add)
            });
        }
        let groups = self.identities.entry(identity.to_owned()).or_default();
        let load = Load {
            calls: load.calls,
            errors: load.errors,
            ambiguous_errors: load.ambiguous_errors,
            client_errors: load.client_errors,
            unreachable: load.unreachable,
            ..Load::default()
        };
        groups.entry(called.clone()).or_default().add(now, &load);
    }

    fn messages(&self, now: Duration) -> impl Iterator<Item = LoadTotals> {
        let of_group =
            move |(called, series): (&Called, &Series)| group_message(now, called, series);
        let instances = self
            .instances
            .iter()
            .map(move |((called, id), series)| LoadTotals {
                instance_id: id.to_string(),
                ..of_group((called, series))
            });
        let identities = self.identities.iter().flat_map(move |(identity, groups)| {
            groups.iter().map(move |group| LoadTotals {
                identity: identity.clone(),
                ..of_group(group)
            })
        });
        let groups = self.groups.iter().map(of_group);
        groups.chain(instances).chain(identities)
    }
}

fn group_message(now: Duration, called: &Called, series: &Series) -> LoadTotals {
    let group = called.as_ref().map(GroupName::to_string);
    LoadTotals {
        group: group.unwrap_or_default(),
        ..series.message(now)
    }
}

/// Makes room for one more key: forgets the one with the lowest rank.
fn make_room<K: Clone + Eq + Hash, V, R: Ord>(counts: &mut HashMap<K, V>, rank: impl Fn(&V) -> R) {
    if counts.len() < FAILING_MAX {
        return;
    }
    let fewest = counts.iter().min_by_key(|(_, count)| rank(count));
    if let Some(fewest) = fewest.map(|(key, _)| key.clone()) {
        counts.remove(&fewest);
    }
}

#[cfg(test)]
mod tests {
    use trimtab_load::poll::Poll;
    use trimtab_load::service_load::ServiceLoad;
    use trimtab_proto::latency::Latencies;

    use super::*;

    fn catalog() -> ServiceName {
        ServiceName::parse("catalog").expect("valid")
    }

    fn v1() -> Called {
        Some(GroupName::parse("v1").expect("valid"))
    }

    fn subject(called: Called) -> Subject {
        Subject {
            service: catalog(),
            is_by_name: false,
            called,
            instance: None,
        }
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
            ..Load::default()
        }
    }

    fn recent(reports: &Reports, now: u64) -> ServiceLoad {
        let mut poll = Poll::default();
        poll.add(1, Some(reports.totals(at(now), &[catalog()])));
        poll.recent().of(&catalog()).clone()
    }

    #[test]
    fn load_is_counted_for_ten_seconds_and_its_last_call_remembered_for_longer() {
        let reports = Reports::default();
        reports.report(at(100), None, [(subject(v1()), calls(10, 1, 500))]);
        reports.report(at(105), None, [(subject(v1()), calls(5, 0, 100))]);
        assert_eq!(recent(&reports, 106).groups[&v1()], calls(15, 1, 1_100));
        assert_eq!(recent(&reports, 112).groups[&v1()], calls(5, 0, 7_100));
        assert_eq!(recent(&reports, 300).groups[&v1()], calls(0, 0, 195_100));
        let totals = reports.totals(at(300), &[catalog()]).totals.remove(0);
        assert_eq!(totals.totals.map(|totals| totals.calls), Some(15));

        reports.retain_groups(&catalog(), |_| false);
        assert!(recent(&reports, 300).groups.is_empty());
    }

    #[test]
    fn identities_that_report_most_errors_are_remembered() {
        let reports = Reports::default();
        let report = |caller: usize, errors| {
            let load = calls(errors, errors, 0);
            let identity = caller.to_string();
            reports.report(at(100), Some(&identity), [(subject(v1()), load)]);
        };
        report(0, 1_000);
        (1..=FAILING_MAX).for_each(|caller| report(caller, 1));
        report(0, 1_000);
        let identities = recent(&reports, 101).identities;
        assert_eq!(identities.len(), FAILING_MAX);
        assert_eq!(identities["0"][&v1()].errors, 2_000);
        assert!(recent(&reports, 111).identities.is_empty());
    }

    #[test]
    fn calls_of_an_identity_are_forgotten_with_the_group() {
        let reports = Reports::default();
        let loads = [v1(), None].map(|called| (subject(called), calls(5, 5, 0)));
        reports.report(at(100), Some("web"), loads);
        assert_eq!(recent(&reports, 100).identities["web"].len(), 2);
        reports.retain_groups(&catalog(), Option::is_none);
        assert_eq!(recent(&reports, 100).identities["web"].len(), 1);
    }

    #[test]
    fn calls_by_name_and_faults_of_instances_have_totals_of_their_own() {
        let reports = Reports::default();
        let by_name = Subject {
            is_by_name: true,
            ..subject(v1())
        };
        let instance = Subject {
            instance: InstanceId::parse("a").ok(),
            ..subject(v1())
        };
        let loads = [(by_name, calls(7, 0, 0)), (instance, calls(2, 2, 0))];
        reports.report(at(1), None, loads);
        let names = |totals: &[LoadTotals]| -> Vec<String> {
            let name = |totals: &LoadTotals| format!("{}/{}", totals.group, totals.instance_id);
            totals.iter().map(name).collect()
        };
        let response = reports.totals(at(1), &[catalog()]);
        assert_eq!(names(&response.totals), ["v1/a"]);
        assert_eq!(names(&response.by_name), ["v1/"]);
        assert_eq!(recent(&reports, 1).calls_by_weight(&v1()), 0);
    }

    #[test]
    fn report_without_calls_does_not_look_like_a_call() {
        let reports = Reports::default();
        reports.report(at(1), None, [(subject(v1()), Load::default())]);
        assert_eq!(recent(&reports, 1).groups[&v1()].last_call_age, None);
    }
}
