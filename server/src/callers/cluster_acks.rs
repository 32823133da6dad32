//! Merges the acks of all replicas, and decides whether all callers use a revision (pure).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trimtab_proto::internal::v1::{AcksResponse, CallerAck, RequestsInFlight};
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::replica::ReplicaId;

use crate::callers::connected::acked_revisions::CallerCount;
use crate::callers::connected::in_flight::LONG_REQUESTS_ID;
use crate::callers::connected::process_key;
use crate::callers::counts::CallerCounts;
use crate::callers::kind;
use crate::callers::wait_after_loss::{Cause, Loss, ReconnectCheck};

/// The callers of some services, over all replicas.
#[derive(Clone, Debug, Default)]
pub struct ClusterAcks {
    /// The acks by service and [`process_key`]. An ack without a caller id has no name either.
    acks: BTreeMap<String, BTreeMap<u64, CallerAck>>,
    /// The numbers of callers by service, which replace `acks` if only numbers were requested.
    /// Numbers cannot be merged by process, so a caller that has just changed its replica counts
    /// twice.
    counts: BTreeMap<String, CallerCount>,
    /// The calls in flight by service, group and the id of the caller.
    in_flight: BTreeMap<String, BTreeMap<(String, String), RequestsInFlight>>,
    pub(super) connected: CallerCounts,
    losses: BTreeMap<LossKey, Loss>,
    responded: BTreeSet<ReplicaId>,
    unreachable: BTreeSet<ReplicaId>,
    /// Members that any replica knows.
    members: BTreeSet<ReplicaId>,
}

/// Reports with the same key are about the same loss.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct LossKey {
    replica: ReplicaId,
    cause: Cause,
    is_outage: bool,
}

/// Whether the callers of some services use a revision.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Acks {
    /// Connected callers, each counted once per service.
    pub callers: usize,
    /// The callers that have not confirmed the revision. Callers with a name come first.
    pub laggards: Vec<CallerAck>,
    /// Lost callers that are not connected again, as far as their number is known.
    pub absent: u32,
    /// The reasons why there may be more callers, for operators.
    pub reasons_to_wait: Vec<String>,
    /// The additional time that callers which poll or cache can need to confirm. It is zero if no
    /// such caller is waited for.
    pub extra_wait: Duration,
    /// Replicas that did not answer.
    pub unreachable: Vec<ReplicaId>,
    /// The unreachable replicas whose callers are not waited for any more.
    pub presumed_dead: Vec<ReplicaId>,
}

impl ClusterAcks {
    pub fn add_response(&mut self, replica: ReplicaId, response: AcksResponse) {
        self.responded.insert(replica);
        self.members
            .extend(response.members.into_iter().map(ReplicaId));

        for ack in response.acks {
            self.add_ack(ack);
        }
        for in_flight in response.in_flight {
            self.add_in_flight(in_flight);
        }

        for count in response.counts {
            let sum = self.counts.entry(count.service).or_default();
            sum.callers += count.callers as usize;
            sum.confirmed += count.confirmed as usize;
            sum.rejecting += count.rejecting as usize;
            for (confirms_within_seconds, lowest) in count.lowest_behind {
                sum.add_lagging(confirms_within_seconds, lowest);
            }
        }

        self.connected
            .add(&CallerCounts::from_messages(response.connected));
        for loss in response.losses {
            self.add_loss(loss.into());
        }
    }

    /// Adds a replica that did not answer. The counts in `outage` are dropped, because the answers
    /// of the replicas have the counts for the requested services.
    pub fn add_outage(&mut self, outage: Loss) {
        self.unreachable.insert(outage.replica);
        self.add_loss(Loss {
            expected: CallerCounts::default(),
            ..outage
        });
    }

    /// If several replicas report a loss, the latest time and the highest counts apply.
    pub(super) fn add_loss(&mut self, loss: Loss) {
        let key = LossKey {
            replica: loss.replica,
            cause: loss.cause,
            is_outage: loss.is_outage,
        };
        let known = self.losses.entry(key).or_insert_with(|| loss.clone());
        known.age = known.age.min(loss.age);
        known.expected.merge_max(&loss.expected);
    }

    /// If two replicas report a caller, the newest revision counts.
    pub fn add_ack(&mut self, ack: CallerAck) {
        let callers = self.acks.entry(ack.service.clone()).or_default();
        let process = process_key(&ack.caller_id, ack.secret);
        match callers.get(&process) {
            Some(known) if known.revision >= ack.revision => {}
            _ => {
                callers.insert(process, ack);
            }
        }
    }

    /// If two replicas report a caller, the higher number counts.
    pub fn add_in_flight(&mut self, in_flight: RequestsInFlight) {
        let callers = self.in_flight.entry(in_flight.service.clone()).or_default();
        let key = (in_flight.group.clone(), in_flight.caller_id.clone());
        match callers.get_mut(&key) {
            // An entry without an id stands for many callers, so such entries are added up.
            Some(others) if in_flight.caller_id.is_empty() => {
                others.requests = others.requests.saturating_add(in_flight.requests);
            }
            Some(known) if known.requests >= in_flight.requests => {}
            _ => {
                callers.insert(key, in_flight);
            }
        }
    }

    pub fn count(&self, service: &ServiceName) -> CallerCount {
        let count = self.counts.get(service.as_str());
        count.cloned().unwrap_or_default()
    }

    pub fn callers_of(&self, service: &ServiceName) -> impl Iterator<Item = &CallerAck> {
        let callers = self.acks.get(service.as_str()).into_iter();
        callers.flat_map(BTreeMap::values)
    }

    /// Names of callers with calls in flight to a group, and their numbers of calls, the highest
    /// first.
    pub fn in_flight(&self, service: &ServiceName, group: &GroupName) -> Vec<(&str, u64)> {
        let callers = self
            .in_flight
            .get(service.as_str())
            .into_iter()
            .flat_map(BTreeMap::values)
            .filter(|caller| caller.group == group.as_str());

        // Load reports usually have the long calls too, so the entry for long calls counts only if
        // it is the only entry. Otherwise the same calls would count twice.
        let is_alone = callers.clone().count() == 1;
        let mut callers: Vec<(&str, u64)> = callers
            .filter(|caller| is_alone || caller.caller_id != LONG_REQUESTS_ID)
            .map(|caller| (caller.name.as_str(), caller.requests))
            .collect();
        callers.sort_by_key(|(_, requests)| Reverse(*requests));
        callers
    }

    /// Whether no call to a group is in flight, and all callers are known.
    pub fn is_idle(&self, service: &ServiceName, group: &GroupName) -> bool {
        // Revision 1 asks for any ack at all. A caller without an ack has not reported its calls
        // either, so it may have calls in flight.
        let reported = self.acks(std::slice::from_ref(service), 1);
        reported.complete() && self.in_flight(service, group).is_empty()
    }

    /// The acks of `services`. The reasons to wait are about all services that were requested.
    pub fn acks(&self, services: &[ServiceName], revision: u64) -> Acks {
        self.acks_by(ReconnectCheck::ByCount, services, revision)
    }

    pub fn acks_by(
        &self,
        reconnect_check: ReconnectCheck,
        services: &[ServiceName],
        revision: u64,
    ) -> Acks {
        let callers = || services.iter().flat_map(|service| self.callers_of(service));
        let mut laggards: Vec<CallerAck> = callers()
            .filter(|caller| caller.revision < revision)
            .cloned()
            .collect();
        laggards.sort_by_cached_key(|ack| (ack.caller_id.is_empty(), ack.caller_id.clone()));

        let mut absent = CallerCounts::default();
        let mut reasons_to_wait = Vec::new();
        let mut presumed_dead = self.unreachable.clone();
        let delays = laggards
            .iter()
            .map(|ack| kind::confirms_within(kind::profile(ack)));
        let mut extra_wait = delays.max().unwrap_or_default();
        for loss in self.losses.values() {
            // Some replica cannot reach this one, but it has answered here. That answer has its
            // callers and losses, so the outage is no reason to wait.
            if loss.is_outage && self.responded.contains(&loss.replica) {
                continue;
            }
            absent.merge_max(&loss.absent(&self.connected));
            extra_wait = extra_wait.max(loss.next_poll_within());
            if let Some(reason_to_wait) = loss.reason_to_wait(&self.connected, reconnect_check) {
                reasons_to_wait.push(reason_to_wait);
                presumed_dead.remove(&loss.replica);
            }
        }
        reasons_to_wait.dedup();

        let not_queried = self.members.difference(&self.responded);
        for replica in not_queried.filter(|replica| !self.unreachable.contains(replica)) {
            reasons_to_wait.push(format!(
                "replica {replica} was just added: its callers are not counted yet"
            ));
        }

        let absent = absent.iter().map(|(_, _, count)| count);
        Acks {
            callers: callers().count(),
            laggards,
            absent: absent.fold(0, u32::saturating_add),
            reasons_to_wait,
            extra_wait,
            unreachable: self.unreachable.iter().copied().collect(),
            presumed_dead: presumed_dead.into_iter().collect(),
        }
    }
}

impl Acks {
    /// Stops counting the links that have not confirmed, because a fault in another region must not
    /// stop changes in this one. Returns a warning for each of them.
    pub(crate) fn drop_lagging_links(&mut self) -> Vec<String> {
        let warnings: Vec<String> = self
            .laggards
            .extract_if(.., |caller| kind::profile(caller).is_link)
            .map(|link| {
                format!(
                    "the link {} has not confirmed the change: callers in its region may still use \
                     the earlier instances of {}",
                    link.name, link.service
                )
            })
            .collect();
        self.callers -= warnings.len();
        warnings
    }

    pub fn complete(&self) -> bool {
        self.laggards.is_empty() && self.reasons_to_wait.is_empty()
    }

    pub fn confirmed(&self) -> usize {
        self.callers - self.laggards.len()
    }

    /// Warnings that delay no command.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let replicas = self.presumed_dead.iter();
        replicas.map(|id| format!("replica {id} does not answer: its callers are not counted"))
    }
}

#[cfg(test)]
mod tests;
