//! The acks of all replicas' callers, merged, and which callers are still missing (pure).

use std::collections::{BTreeMap, BTreeSet};

use trimtab_proto::internal::v1::{CallerAck, CallerLoad, CallsInFlight, CollectAcksResponse};
use trimtab_proto::v1::{GroupLoad, MassExpiry};
use trimtab_registry::name::{GroupName, ServiceName};

use crate::callers::connected::acked_revisions::CallerCount;
use crate::callers::connected::callers::{StockCallers, hash};
use crate::callers::lost_callers::Loss;
use crate::load::convert;
use crate::load::group_load::Load;
use crate::load::reports::Called;

mod absent_callers;

pub use absent_callers::Absent;

/// Callers and load of some services, over all replicas that answered.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// Callers by service and the [`hash`] of id and secret, each counted once. Without an id
    /// there is no name either.
    pub callers: BTreeMap<String, BTreeMap<u64, CallerAck>>,
    /// Numbers of callers, only in a summary. A summary has no `callers`.
    pub counts: BTreeMap<ServiceName, CallerCount>,
    /// Calls by service and group.
    pub loads: BTreeMap<ServiceName, BTreeMap<Called, Load>>,
    /// Failed calls by service and instance.
    pub instance_errors: BTreeMap<ServiceName, BTreeMap<String, u64>>,
    /// Calls by service, identity and group, of the identities that reported failed calls. Empty
    /// without TLS.
    pub caller_loads: BTreeMap<ServiceName, BTreeMap<String, BTreeMap<Called, Load>>>,
    /// Calls in flight by service, group and the id of the caller.
    pub in_flight: BTreeMap<String, BTreeMap<(String, String), CallsInFlight>>,
    /// Callers that lost their replica, as each replica remembers them.
    pub losses: Vec<Loss>,
    /// Whether a replica was lost in the last seconds, with callers that no other replica knows.
    pub is_loss_recent: bool,
    /// Callers by xDS that are connected.
    pub stock: BTreeMap<String, StockCallers>,
    /// Replicas that did not answer.
    pub unreachable: BTreeSet<u64>,
    /// Those of them that take part in consensus: callers may be connected to them.
    pub silent: BTreeSet<u64>,
    /// Replicas that have restarted and may not know all callers that they had.
    pub uncertain: BTreeSet<u64>,
    /// Members that the other replicas know.
    pub members: BTreeSet<u64>,
    pub asked: BTreeSet<u64>,
    /// Mass-expiry protection that other replicas reported.
    pub mass_expiries: Vec<MassExpiry>,
    /// Whether another replica has an alarm about certificates. Only in a summary.
    pub has_certificate_alarm: bool,
}

impl Observation {
    /// Adds an ack. If two replicas report a caller, the newest revision counts.
    pub fn add_ack(&mut self, ack: CallerAck) {
        let callers = self.callers.entry(ack.service.clone()).or_default();
        let process = hash(&ack.caller_id, ack.secret);
        match callers.get(&process) {
            Some(known) if known.revision >= ack.revision => {}
            _ => {
                callers.insert(process, ack);
            }
        }
    }

    /// Adds numbers of callers of one replica. A caller that has just moved to another replica
    /// counts twice.
    pub fn count(&mut self, service: &ServiceName, count: CallerCount) {
        let known = self.counts.entry(service.clone()).or_default();
        known.callers += count.callers;
        known.confirmed += count.confirmed;
    }

    pub fn load(&mut self, service: &ServiceName, called: Called, load: Load) {
        add_load(self.loads.entry(service.clone()).or_default(), called, load);
    }

    /// The calls to the groups of a service: of all callers, then of each identity that reported
    /// failed calls. So false reports of one identity cannot hide failures that another one
    /// reports.
    pub fn samples(&self, service: &ServiceName) -> impl Iterator<Item = &BTreeMap<Called, Load>> {
        let callers = self.caller_loads.get(service).into_iter();
        let callers = callers.flat_map(BTreeMap::values);
        self.loads.get(service).into_iter().chain(callers)
    }

    pub fn instance_errors(&mut self, service: &ServiceName, instance: String, errors: u64) {
        let instances = self.instance_errors.entry(service.clone()).or_default();
        *instances.entry(instance).or_default() += errors;
    }

    /// The findings of `check` for the calls of one identity to a service: of those that have any,
    /// the identity with most failed calls. Otherwise the findings for the calls of all callers.
    /// With TLS, it also returns a sentence that says whose reports they are.
    ///
    /// Reports may be false. So the reports of one identity do not change a finding that names
    /// another identity.
    pub fn findings<T>(
        &self,
        service: &ServiceName,
        check: impl Fn(&BTreeMap<Called, Load>) -> Vec<T>,
    ) -> (Vec<T>, Option<String>) {
        let errors = |loads: &BTreeMap<Called, Load>| {
            let errors = loads.values().map(|load| load.errors);
            errors.fold(0, u64::saturating_add)
        };
        let callers = self.caller_loads.get(service).into_iter().flatten();
        let all = callers.clone().map(|(_, loads)| errors(loads));
        let all = all.fold(0, u64::saturating_add);
        let reporter = callers
            .map(|(identity, loads)| (identity, errors(loads), check(loads)))
            .filter(|(_, _, findings)| !findings.is_empty())
            .max_by_key(|(_, errors, _)| *errors);
        let of_all = || self.loads.get(service).map(&check).unwrap_or_default();
        let (findings, source) = match reporter {
            Some((identity, errors, own)) => (
                own,
                format!("{identity} reported {errors} of the {all} failed calls"),
            ),
            // Without TLS there are no identities.
            None if all == 0 => return (of_all(), None),
            None => (
                of_all(),
                "Only the reports of several identities together show this".to_owned(),
            ),
        };
        (findings, Some(source))
    }

    /// Adds calls in flight. If two replicas report a caller, the higher number counts.
    pub fn add_in_flight(&mut self, in_flight: CallsInFlight) {
        let callers = self.in_flight.entry(in_flight.service.clone()).or_default();
        let key = (in_flight.group.clone(), in_flight.caller_id.clone());
        match callers.get_mut(&key) {
            Some(others) if in_flight.caller_id.is_empty() => {
                others.calls = others.calls.saturating_add(in_flight.calls);
            }
            Some(known) if known.calls >= in_flight.calls => {}
            _ => {
                callers.insert(key, in_flight);
            }
        }
    }

    /// Names of callers with calls in flight to a group, and their numbers of calls, the highest
    /// first.
    pub fn in_flight(&self, service: &ServiceName, group: &GroupName) -> Vec<(&str, u64)> {
        let callers = self.in_flight.get(service.as_str()).into_iter();
        let callers = callers.flat_map(BTreeMap::values);
        let mut callers: Vec<(&str, u64)> = callers
            .filter(|caller| caller.group == group.as_str())
            .map(|caller| (caller.name.as_str(), caller.calls))
            .collect();
        callers.sort_by_key(|(_, calls)| std::cmp::Reverse(*calls));
        callers
    }

    /// Whether no call to a group is in flight, and all callers are known.
    pub fn is_idle(&self, service: &ServiceName, group: &GroupName) -> bool {
        // A caller without an ack has not reported its calls either.
        let reported = self.acks(std::slice::from_ref(service), 1);
        reported.complete() && self.in_flight(service, group).is_empty()
    }

    pub fn callers_of(&self, service: &ServiceName) -> impl Iterator<Item = &CallerAck> {
        self.callers
            .get(service.as_str())
            .into_iter()
            .flat_map(BTreeMap::values)
    }

    /// Replicas that may not know all callers from before a restart. If another replica ran all the
    /// time, it knows them, and the result is empty.
    fn uncertain(&self) -> Vec<u64> {
        let knows = |id: &u64| !self.uncertain.contains(id) && !self.unreachable.contains(id);
        if self.asked.iter().any(knows) {
            Vec::new()
        } else {
            self.uncertain.iter().copied().collect()
        }
    }

    pub fn acks(&self, services: &[ServiceName], revision: u64) -> Acks {
        let mut acks = Acks {
            unreachable: self.unreachable.iter().copied().collect(),
            silent: self.silent.clone(),
            uncertain: self.uncertain(),
            is_loss_recent: self.is_loss_recent,
            unknown: self.members.difference(&self.asked).copied().collect(),
            ..Acks::default()
        };
        for service in services {
            acks.absent.add(self.absent(service));
            for caller in self.callers_of(service) {
                acks.callers += 1;
                if caller.revision < revision {
                    acks.laggards.push(caller.clone());
                }
            }
        }
        let name = |caller: &CallerAck| (caller.caller_id.is_empty(), caller.caller_id.clone());
        acks.laggards.sort_by_cached_key(name);
        acks
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Acks {
    /// Callers, each counted once per service.
    pub callers: usize,
    /// Callers that have not confirmed the revision. Those with a name come first.
    pub laggards: Vec<CallerAck>,
    /// Replicas that did not answer.
    pub unreachable: Vec<u64>,
    /// Those of them that take part in consensus.
    pub silent: BTreeSet<u64>,
    /// Replicas that have restarted and do not know which callers they had.
    pub uncertain: Vec<u64>,
    /// Members that were not asked, as this replica did not know them.
    pub unknown: Vec<u64>,
    /// Callers that lost their replica and are not connected again.
    pub absent: Absent,
    /// Whether a replica was lost in the last seconds: callers that had just
    /// connected to it are not counted yet.
    pub is_loss_recent: bool,
    /// This replica has not applied the revision yet, and may not know all replicas.
    pub is_behind: bool,
}

impl Acks {
    pub fn complete(&self) -> bool {
        self.laggards.is_empty()
            && self.silent.is_empty()
            && self.uncertain.is_empty()
            && self.unknown.is_empty()
            && self.absent.count() == 0
            && !self.is_loss_recent
            && !self.is_behind
    }

    pub fn confirmed(&self) -> usize {
        self.callers - self.laggards.len()
    }

    /// Warnings for operators about callers that are not counted.
    pub fn warnings(&self) -> Vec<String> {
        let unreachable = self.unreachable.iter().map(|replica| {
            let callers = if self.silent.contains(replica) {
                "its callers may use an older route"
            } else {
                "its callers are not counted"
            };
            format!("replica {replica} does not answer: {callers}")
        });
        let uncertain = self.uncertain.iter().map(|replica| {
            format!("replica {replica} has restarted and does not know its earlier callers: they may not be counted yet")
        });
        let unknown = self.unknown.iter().map(|replica| {
            format!("replica {replica} was just added: its callers are not counted yet")
        });
        let behind = self
            .is_behind
            .then(|| "the replica that answers has not applied the change yet".to_owned());
        let loss = self.is_loss_recent.then(|| {
            "a replica failed a moment ago: callers that had just connected to it are not counted \
             yet"
            .to_owned()
        });
        unreachable
            .chain(uncertain)
            .chain(loss)
            .chain(self.absent.warning())
            .chain(unknown)
            .chain(behind)
            .collect()
    }
}

/// Adds the answer of another replica. Invalid parts are ignored.
pub(crate) fn merge(observation: &mut Observation, replica: u64, answer: CollectAcksResponse) {
    if answer.has_unknown_callers {
        observation.uncertain.insert(replica);
    }
    for ack in answer.acks {
        observation.add_ack(ack);
    }
    for in_flight in answer.in_flight {
        observation.add_in_flight(in_flight);
    }
    let losses = answer.lost_callers.into_iter().map(Loss::from);
    observation.losses.extend(losses);
    for (service, callers) in answer.stock_callers.unwrap_or_default().services {
        observation.add_stock(service, callers.stock);
    }
    for count in answer.callers {
        if let Ok(service) = ServiceName::parse(&count.service) {
            let (callers, confirmed) = (count.callers as usize, count.confirmed as usize);
            observation.count(&service, CallerCount { callers, confirmed });
        }
    }
    observation.mass_expiries.extend(answer.mass_expiries);
    observation.members.extend(answer.members);
    observation.has_certificate_alarm |= answer.has_certificate_alarm;
    for failed in answer.instance_errors {
        if let Ok(service) = ServiceName::parse(&failed.service) {
            observation.instance_errors(&service, failed.instance_id, failed.errors);
        }
    }
    for CallerLoad { identity, load } in answer.caller_loads {
        if let Some((service, called, load)) = load.as_ref().and_then(read_load) {
            let callers = observation.caller_loads.entry(service).or_default();
            add_load(callers.entry(identity).or_default(), called, load);
        }
    }
    for reported in answer.loads {
        if let Some((service, called, load)) = read_load(&reported) {
            observation.load(&service, called, load);
        }
    }
}

fn add_load(groups: &mut BTreeMap<Called, Load>, called: Called, load: Load) {
    let merged = groups.get(&called).copied().unwrap_or_default().merge(load);
    groups.insert(called, merged);
}

/// `None`: the load is not valid.
fn read_load(reported: &GroupLoad) -> Option<(ServiceName, Called, Load)> {
    let service = ServiceName::parse(&reported.service).ok()?;
    let called = convert::called(reported).ok()?;
    Some((service, called, convert::load(reported).ok()?))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::callers::connected::Callers;

    fn catalog() -> ServiceName {
        ServiceName::parse("catalog").expect("valid")
    }

    fn ack(caller: &str, replica: u64, revision: u64) -> CallerAck {
        CallerAck {
            caller_id: caller.to_owned(),
            service: catalog().to_string(),
            replica,
            revision,
            ..CallerAck::default()
        }
    }

    #[test]
    fn moved_caller_stats_once_with_its_newest_ack() {
        let mut observation = Observation::default();
        observation.add_ack(ack("w1", 1, 9));
        observation.add_ack(ack("w1", 2, 4));
        observation.add_ack(ack("w2", 2, 4));
        let acks = observation.acks(&[catalog()], 9);
        assert_eq!((acks.callers, acks.confirmed()), (2, 1));
        assert_eq!(acks.laggards, vec![ack("w2", 2, 4)]);
        assert!(!acks.complete());
        assert!(observation.acks(&[catalog()], 4).complete());
    }

    #[test]
    fn process_without_the_secret_of_a_caller_cannot_acknowledge_for_it() {
        let mut observation = Observation::default();
        for (secret, revision) in [(1, 7), (2, 9)] {
            let callers = Callers::default();
            let stream = callers.connect_client("w1".to_owned(), secret, "web".to_owned());
            callers.subscribe(stream, catalog());
            callers.confirm(stream, &catalog(), revision);
            let acks = callers.confirmations(Duration::ZERO, &catalog());
            acks.into_iter().for_each(|ack| observation.add_ack(ack));
        }
        let acks = observation.acks(&[catalog()], 9);
        assert_eq!((acks.callers, acks.confirmed()), (2, 1));
        assert_eq!(acks.laggards[0].revision, 7);
    }

    #[test]
    fn callers_before_a_crash_are_known_if_another_replica_ran_on() {
        let complete = |uncertain: &[u64], unreachable: &[u64]| {
            let observation = Observation {
                asked: [1, 2, 3].into(),
                uncertain: uncertain.iter().copied().collect(),
                unreachable: unreachable.iter().copied().collect(),
                ..Observation::default()
            };
            observation.acks(&[catalog()], 9).complete()
        };
        assert!(complete(&[1, 2], &[]));
        assert!(!complete(&[1, 2], &[3]));
        assert!(!complete(&[1, 2, 3], &[]));
    }

    #[test]
    fn calls_in_flight_of_caller_that_moved_count_once() {
        let group = GroupName::parse("v1").expect("valid");
        let mut observation = Observation::default();
        assert!(observation.is_idle(&catalog(), &group));
        for (caller_id, calls) in [("w1", 3), ("w2", 1), ("w1", 2)] {
            let answer = CollectAcksResponse {
                in_flight: vec![CallsInFlight {
                    caller_id: caller_id.to_owned(),
                    name: caller_id.to_owned(),
                    service: catalog().to_string(),
                    group: group.to_string(),
                    calls,
                }],
                ..CollectAcksResponse::default()
            };
            merge(&mut observation, 2, answer);
        }
        let callers = observation.in_flight(&catalog(), &group);
        assert_eq!(callers, [("w1", 3), ("w2", 1)]);
        assert!(!observation.is_idle(&catalog(), &group));
    }

    #[test]
    fn group_is_not_idle_while_a_caller_has_reported_nothing_yet() {
        let group = GroupName::parse("v1").expect("valid");
        let mut observation = Observation::default();
        observation.add_ack(ack("w1", 1, 0));
        assert!(!observation.is_idle(&catalog(), &group));
        observation.add_ack(ack("w1", 1, 9));
        assert!(observation.is_idle(&catalog(), &group));
    }

    #[test]
    fn callers_of_a_replica_unknown_here_are_waited_for() {
        let mut observation = Observation {
            asked: BTreeSet::from([1, 2]),
            ..Observation::default()
        };
        observation.add_ack(ack("w1", 1, 9));
        let answer = CollectAcksResponse {
            members: vec![1, 2, 3],
            ..CollectAcksResponse::default()
        };
        merge(&mut observation, 2, answer);
        let acks = observation.acks(&[catalog()], 9);
        assert!(!acks.complete());
        assert!(acks.warnings()[0].contains("replica 3 was just added"));
        observation.asked.insert(3);
        assert!(observation.acks(&[catalog()], 9).complete());
    }

    #[test]
    fn silent_replica_is_waited_for_while_it_is_in_the_quorum() {
        let mut observation = Observation::default();
        observation.unreachable.insert(3);
        assert!(observation.acks(&[catalog()], 9).complete());
        observation.silent.insert(3);
        let acks = observation.acks(&[catalog()], 9);
        assert!(!acks.complete());
        assert!(acks.warnings()[0].contains("replica 3 does not answer: its callers may use"));
    }

    #[test]
    fn replica_that_does_not_know_its_callers_is_waited_for() {
        let mut observation = Observation::default();
        observation.add_ack(ack("w1", 1, 9));
        observation.unreachable.insert(3);
        let acks = observation.acks(&[catalog()], 9);
        assert!(acks.complete());
        assert!(acks.warnings()[0].contains("replica 3 does not answer"));

        let answer = CollectAcksResponse {
            has_unknown_callers: true,
            ..CollectAcksResponse::default()
        };
        merge(&mut observation, 2, answer);
        let acks = observation.acks(&[catalog()], 9);
        assert!(!acks.complete());
        assert!(acks.warnings()[1].contains("replica 2 has restarted"));
    }
}
