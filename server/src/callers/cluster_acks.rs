//! Merges acks from all replicas to determine whether a revision has reached every caller.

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

/// Cluster-wide caller state for a set of services.
#[derive(Clone, Debug, Default)]
pub struct ClusterAcks {
    /// Acks by service and [`process_key`]. Anonymous acks have neither a caller ID nor a name.
    acks: BTreeMap<String, BTreeMap<u64, CallerAck>>,
    /// Caller counts by service, populated instead of `acks` for count-only queries. Counts can't
    /// be deduplicated, so a caller that has just switched replicas is counted twice.
    counts: BTreeMap<String, CallerCount>,
    /// In-flight requests by service, group and caller ID.
    in_flight: BTreeMap<String, BTreeMap<InFlightKey, RequestsInFlight>>,
    pub(super) connected: CallerCounts,
    losses: BTreeMap<LossKey, Loss>,
    responded: BTreeSet<ReplicaId>,
    unreachable: BTreeSet<ReplicaId>,
    /// The union of all replicas' member lists.
    members: BTreeSet<ReplicaId>,
}

#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct InFlightKey {
    group: String,
    caller_id: String,
}

/// Identifies an event that disconnected callers, so that reports of it from several replicas can
/// be merged.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct LossKey {
    replica: ReplicaId,
    cause: Cause,
    is_outage: bool,
}

/// Callers' progress toward acknowledging a revision.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Acks {
    /// Connected callers, each counted once per service.
    pub callers: usize,
    /// Callers that haven't acknowledged the revision, with named callers first.
    pub laggards: Vec<CallerAck>,
    /// The number of callers known to be lost and not yet reconnected.
    pub absent: u32,
    /// Human-readable reasons why some callers may be unaccounted for.
    pub reasons_to_wait: Vec<String>,
    /// How much longer polling or caching callers may take to see the change. Zero if there are no
    /// such callers to wait for.
    pub extra_wait: Duration,
    /// Replicas that didn't respond.
    pub unreachable: Vec<ReplicaId>,
    /// Replicas that are unreachable, and whose callers commands have stopped waiting for.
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

    /// Records a replica that didn't respond.
    ///
    /// The caller counts in `outage.expected` are ignored. The replicas that did respond supply the
    /// same counts, already filtered to the requested services.
    pub fn add_outage(&mut self, outage: Loss) {
        self.unreachable.insert(outage.replica);
        self.add_loss(Loss {
            expected: CallerCounts::default(),
            ..outage
        });
    }

    /// Records an event that disconnected callers. If several replicas report the same event, keeps
    /// the most recent time and the highest counts.
    pub(super) fn add_loss(&mut self, loss: Loss) {
        let key = LossKey {
            replica: loss.replica,
            cause: loss.cause,
            is_outage: loss.is_outage,
        };
        let entry = self.losses.entry(key).or_insert_with(|| loss.clone());
        entry.age = entry.age.min(loss.age);
        entry.expected.merge_max(&loss.expected);
    }

    /// Adds an ack, keeping the highest revision if multiple replicas report the same caller.
    pub fn add_ack(&mut self, ack: CallerAck) {
        let callers = self.acks.entry(ack.service.clone()).or_default();
        let process = process_key(&ack.caller_id, ack.secret);
        match callers.get(&process) {
            Some(entry) if entry.revision >= ack.revision => {}
            _ => {
                callers.insert(process, ack);
            }
        }
    }

    /// Adds an in-flight count, keeping the highest if multiple replicas report the same caller.
    pub fn add_in_flight(&mut self, in_flight: RequestsInFlight) {
        let callers = self.in_flight.entry(in_flight.service.clone()).or_default();
        let key = InFlightKey {
            group: in_flight.group.clone(),
            caller_id: in_flight.caller_id.clone(),
        };
        match callers.get_mut(&key) {
            // Entries without an ID aggregate many callers, so sum them instead.
            Some(total) if in_flight.caller_id.is_empty() => {
                total.requests = total.requests.saturating_add(in_flight.requests);
            }
            Some(entry) if entry.requests >= in_flight.requests => {}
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

    /// Returns each caller's name and in-flight request count for a group, busiest first.
    pub fn in_flight(&self, service: &ServiceName, group: &GroupName) -> Vec<(&str, u64)> {
        let callers = self
            .in_flight
            .get(service.as_str())
            .into_iter()
            .flat_map(BTreeMap::values)
            .filter(|caller| caller.group == group.as_str());

        // Envoy's long-running requests are listed under `LONG_REQUESTS_ID`, but usually appear in
        // Envoy's load reports too. To avoid counting them twice, ignore the `LONG_REQUESTS_ID`
        // entry unless it's the only entry.
        let is_only_entry = callers.clone().count() == 1;
        let mut callers: Vec<(&str, u64)> = callers
            .filter(|caller| is_only_entry || caller.caller_id != LONG_REQUESTS_ID)
            .map(|caller| (caller.name.as_str(), caller.requests))
            .collect();
        callers.sort_by_key(|(_, requests)| Reverse(*requests));
        callers
    }

    /// Returns whether the group has no in-flight requests and every caller is accounted for.
    pub fn is_idle(&self, service: &ServiceName, group: &GroupName) -> bool {
        // In-flight counts are only complete once every caller has acked at least once, because a
        // caller that has never acked hasn't sent a load report either. Revisions start at 1, so
        // any ack counts as an ack of revision 1.
        let first_acks = self.acks(std::slice::from_ref(service), 1);
        first_acks.is_complete() && self.in_flight(service, group).is_empty()
    }

    /// Returns how far the callers of `services` are in acknowledging `revision`.
    ///
    /// Lost callers aren't filtered by `services`. If acks were also collected for other services,
    /// their lost callers appear in `reasons_to_wait` too.
    pub fn acks(&self, services: &[ServiceName], revision: u64) -> Acks {
        self.acks_by(ReconnectCheck::ByCount, services, revision)
    }

    /// Like [`Self::acks`], but `reconnect_check` decides when lost callers count as reconnected.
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
            // A peer may report an outage for a replica that did respond to this query. Ignore the
            // outage, because that replica's own response accounts for its callers and losses.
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

        let absent_counts = absent.iter().map(|(_, _, count)| count);
        Acks {
            callers: callers().count(),
            laggards,
            absent: absent_counts.fold(0, u32::saturating_add),
            reasons_to_wait,
            extra_wait,
            unreachable: self.unreachable.iter().copied().collect(),
            presumed_dead: presumed_dead.into_iter().collect(),
        }
    }
}

impl Acks {
    /// Stops waiting for lagging links and returns a warning for each, so that a failure in another
    /// region can't block changes in this one.
    pub(crate) fn drop_lagging_links(&mut self) -> Vec<String> {
        let warnings: Vec<String> = self
            .laggards
            .extract_if(.., |caller| kind::profile(caller).is_link)
            .map(|link| {
                format!(
                    "link {} has not confirmed the change: callers in its region may still be \
                     using the old {} instances",
                    link.name, link.service
                )
            })
            .collect();
        self.callers -= warnings.len();
        warnings
    }

    pub fn is_complete(&self) -> bool {
        self.laggards.is_empty() && self.reasons_to_wait.is_empty()
    }

    pub fn confirmed(&self) -> usize {
        self.callers - self.laggards.len()
    }

    /// Returns warnings that don't block the command.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let replicas = self.presumed_dead.iter();
        replicas.map(|id| format!("replica {id} is not responding: its callers are not counted"))
    }
}

#[cfg(test)]
mod tests;
