//! Adds up the load reports that this replica gets, by group, instance and identity.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use parking_lot::Mutex;
use trimtab_proto::internal::v1::{LoadResponse, LoadTotals};
use trimtab_registry::name::{GroupName, InstanceId, ServiceName};

use crate::load::group_load::{Called, Load};
use crate::load::totals::Series;

/// Maximum number of instances and of identities whose failed calls are counted for a service.
const FAILING_MAX: usize = 64;

#[derive(Debug, Default)]
pub struct Reports(Mutex<HashMap<ServiceName, ServiceTotals>>);

#[derive(Debug, Default)]
struct ServiceTotals {
    groups: HashMap<Called, Series>,
    /// Only failed calls: callers name no instance for the others.
    instances: HashMap<InstanceId, Series>,
    /// The calls of each identity from its first failed call on, without latencies.
    identities: HashMap<String, HashMap<Called, Series>>,
}

impl Reports {
    /// Adds the loads of a report. Each group or service must exist, which limits the memory.
    /// `identity` is that of the caller.
    pub fn report(
        &self,
        now: Duration,
        identity: Option<&str>,
        loads: impl IntoIterator<Item = (ServiceName, Called, Load)>,
    ) {
        let mut loads: Vec<_> = loads.into_iter().collect();
        // Failed calls come first, so that the other calls of the report count for the identity
        // too.
        loads.sort_by_key(|(_, _, load)| Reverse(load.errors));
        let mut services = self.0.lock();
        for (service, called, load) in loads {
            let totals = services.entry(service).or_default();
            if let Some(identity) = identity {
                totals.add_to_identity(now, identity, &called, &load);
            }
            totals.groups.entry(called).or_default().add(now, &load);
        }
    }

    /// Adds the failed calls of a report. Each instance must exist.
    pub fn report_errors(&self, now: Duration, failed: Vec<(ServiceName, InstanceId, u64)>) {
        let mut services = self.0.lock();
        for (service, instance, errors) in failed {
            let instances = &mut services.entry(service).or_default().instances;
            if !instances.contains_key(&instance) {
                make_room(instances, |series| series.recent_errors(now));
            }
            let load = Load {
                calls: errors,
                errors,
                ..Load::default()
            };
            instances.entry(instance).or_default().add(now, &load);
        }
    }

    /// Removes the totals of groups that ended.
    pub fn retain_groups(&self, service: &ServiceName, keep: impl Fn(&Called) -> bool) {
        let mut services = self.0.lock();
        let Some(totals) = services.get_mut(service) else {
            return;
        };
        totals.identities.retain(|_, groups| {
            groups.retain(|called, _| keep(called));
            !groups.is_empty()
        });
        totals.groups.retain(|called, _| keep(called));
        if totals.groups.is_empty() {
            services.remove(service);
        }
    }

    pub fn totals(&self, now: Duration, services: &[ServiceName]) -> LoadResponse {
        let mut totals = Vec::new();
        for service in services {
            // One service at a time, because the Raft thread takes this lock.
            if let Some(of_service) = self.0.lock().get(service) {
                totals.extend(of_service.messages(now).map(|message| LoadTotals {
                    service: service.to_string(),
                    ..message
                }));
            }
        }
        LoadResponse {
            totals,
            process_id: 0,
        }
    }
}

impl ServiceTotals {
    fn add_to_identity(&mut self, now: Duration, identity: &str, called: &Called, load: &Load) {
        if !self.identities.contains_key(identity) {
            if load.errors == 0 {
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
            ..Load::default()
        };
        groups.entry(called.clone()).or_default().add(now, &load);
    }

    fn messages(&self, now: Duration) -> impl Iterator<Item = LoadTotals> {
        let of_group = move |(called, series): (&Called, &Series)| LoadTotals {
            group: called
                .as_ref()
                .map(GroupName::to_string)
                .unwrap_or_default(),
            ..series.message(now)
        };
        let instances = self.instances.iter().map(move |(id, series)| LoadTotals {
            instance_id: id.to_string(),
            ..series.message(now)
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

#[cfg(test)]
mod tests {
    use trimtab_proto::latency::Latencies;

    use super::*;
    use crate::load::cluster_load::{ClusterLoad, ServiceLoad};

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

    fn recent(reports: &Reports, now: u64) -> ServiceLoad {
        let mut cluster = ClusterLoad::default();
        cluster.add_answer(reports.totals(at(now), &[catalog()]));
        cluster.of(&catalog()).clone()
    }

    #[test]
    fn load_is_counted_for_ten_seconds_and_its_last_call_remembered_for_longer() {
        let reports = Reports::default();
        reports.report(at(100), None, [(catalog(), v1(), calls(10, 1, 500))]);
        reports.report(at(105), None, [(catalog(), v1(), calls(5, 0, 100))]);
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
            reports.report(at(100), Some(&identity), [(catalog(), v1(), load)]);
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
        let loads = [v1(), None].map(|called| (catalog(), called, calls(5, 5, 0)));
        reports.report(at(100), Some("web"), loads);
        assert_eq!(recent(&reports, 100).identities["web"].len(), 2);
        reports.retain_groups(&catalog(), Option::is_none);
        assert_eq!(recent(&reports, 100).identities["web"].len(), 1);
    }

    #[test]
    fn report_without_calls_does_not_look_like_a_call() {
        let reports = Reports::default();
        reports.report(at(1), None, [(catalog(), v1(), Load::default())]);
        assert_eq!(recent(&reports, 1).groups[&v1()].last_call_age, None);
    }
}
