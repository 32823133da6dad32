//! The reference for all checks: the entry that was applied at each index, and the resulting
//! registry.
//!
//! The first replica that applies an index records the entry. All other replicas must apply the
//! same. The ledger applies each entry once to a registry of its own, and checks the rules after
//! each step.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};
use trimtab_registry::command::Command;
use trimtab_registry::event::Event;
use trimtab_registry::instance::{LeaseKey, Ttl};
use trimtab_registry::name::{InstanceId, ServiceName};
use trimtab_registry::outcome::{Applied, Outcome};
use trimtab_registry::rejection::Rejection;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::revision::Position;
use trimtab_registry::state::Registry;
use trimtab_registry::view::ServiceView;
use trimtab_server::callers::views::encode::encode_view;
use trimtab_server::raft::conf_change::entry_cluster_change;
use trimtab_server::raft::entry::entry_command;
use trimtab_server::raft::membership::Members;

use crate::host::AppliedRound;
use crate::lost_registry::{self, LostRegistry};
use crate::registry_rules::check_step;
use crate::rollouts::RolloutLedger;

/// The entry at one index.
#[derive(Debug, PartialEq, Eq)]
struct RecordedEntry {
    term: u64,
    changes_members: bool,
    data: Bytes,
    context: Bytes,
}

/// The keepalives that leaders have received. They show whether an expiry is correct.
#[derive(Debug, Default)]
pub(crate) struct KeepaliveLog {
    /// When keepalives reached the socket of the current leader.
    renewals: BTreeMap<LeaseKey, KeepaliveTimes>,
    /// Wrongly proposed expiries, by encoded command.
    wrongful_expiries: BTreeMap<Bytes, Vec<(LeaseKey, String)>>,
}

/// The keepalives of one lease.
#[derive(Clone, Copy, Debug)]
struct KeepaliveTimes {
    /// When the last keepalive arrived that was in time.
    in_time: u64,
    /// When the first keepalive arrived after the lease was over.
    late: Option<u64>,
}

/// The longest time that a working leader leaves a keepalive unread, in milliseconds. A keepalive
/// that arrives after the end of its lease can be too late if it is not read at once.
const UNREAD_MAX_MS: u64 = 1_000;

/// How long a lease lasts by the fastest clock, in milliseconds.
fn lease_duration(ttl: Ttl) -> u64 {
    ttl.as_millis() * 1_000 / (1_000 + crate::world::DRIFT_MAX)
}

impl KeepaliveLog {
    /// Records a keepalive that reached the socket of the current leader.
    pub(crate) fn renewed(&mut self, now: u64, key: &LeaseKey, ledger: &Ledger) {
        let service = ledger.registry.service(&key.service);
        let ttl = service
            .and_then(|service| service.instance(&key.instance))
            .map(|instance| lease_duration(instance.ttl()));
        let granted = ledger.times.get(&key.lease.0).copied();
        let since_granted = KeepaliveTimes {
            in_time: granted.unwrap_or(now),
            late: None,
        };
        let reached = self.renewals.entry(key.clone()).or_insert(since_granted);
        // The leader has read the late keepalive by now. It counts from its own arrival.
        if let Some(late) = reached.late.take_if(|late| *late + UNREAD_MAX_MS < now) {
            reached.in_time = late;
        }
        if ttl.is_some_and(|ttl| reached.in_time + ttl < now) {
            reached.late.get_or_insert(now);
        } else {
            (reached.in_time, reached.late) = (now, None);
        }
    }

    /// Records that a leader proposes to expire these leases now. This is wrong if the current
    /// leader received a keepalive within the TTL, as the fastest clock counts it, less two steps
    /// of the lease clock.
    pub(crate) fn expiry_proposed(
        &mut self,
        now: u64,
        keys: &[LeaseKey],
        command: Bytes,
        ledger: &Ledger,
    ) {
        let mut wrongful_expiries = Vec::new();
        for key in keys {
            let service = ledger.registry.service(&key.service);
            let instance = service.and_then(|service| service.instance(&key.instance));
            let (Some(reached), Some(instance)) = (self.renewals.get(key), instance) else {
                continue;
            };
            let lease_duration = lease_duration(instance.ttl()).saturating_sub(2 * 200);
            if now < reached.in_time + lease_duration {
                let reason = format!("{key:?}: {reached:?}, proposed at {now}");
                wrongful_expiries.push((key.clone(), reason));
            }
        }
        if !wrongful_expiries.is_empty() {
            self.wrongful_expiries.insert(command, wrongful_expiries);
        }
    }
}

/// The applied entries, and the resulting states.
#[derive(Debug)]
pub(crate) struct Ledger {
    entries: BTreeMap<u64, RecordedEntry>,
    registry: Registry,
    results: BTreeMap<u64, Result<Outcome, Rejection>>,
    /// The registry after each index. The copies share their memory.
    states: BTreeMap<u64, Registry>,
    /// The members after each index at which a replica ended a round.
    members: BTreeMap<u64, Arc<Members>>,
    /// All views of the run, by service and first revision. `None`: the service had ended.
    views: BTreeMap<(ServiceName, u64), Option<RecordedView>>,
    /// The leader of each term.
    leaders: BTreeMap<u64, ReplicaId>,
    /// The current time. `times` has the time at which each entry was first applied.
    pub(crate) now: u64,
    times: BTreeMap<u64, u64>,
    /// The newest entry whose outcome was sent to a client.
    pub(crate) newest_acknowledged: u64,
    pub(crate) expired: u64,
    /// The registry that was lost before the run, if there was one.
    pub(crate) former: Option<LostRegistry>,
    pub(crate) rollouts: RolloutLedger,
    /// Set once rollout moves come from a script, so there's no analysis to check them against.
    pub(crate) is_scripted: bool,
}

/// A view, and what callers use to compare it.
#[derive(Debug)]
struct RecordedView {
    view: ServiceView,
    checksum: u64,
    /// Computed from the whole view.
    digest: u64,
}

impl RecordedView {
    fn new(view: ServiceView) -> Self {
        let update = encode_view(&view).update;
        let read = trimtab_proto::view::decode(&update).expect("a view");
        Self {
            view,
            checksum: update.checksum,
            digest: trimtab_proto::digest::view(&read),
        }
    }
}

impl Ledger {
    pub(crate) fn new() -> Self {
        let mut registry = Registry::new();
        registry.skip(Position { index: 1, term: 1 });
        let mut ledger = Self {
            entries: BTreeMap::new(),
            registry,
            results: BTreeMap::new(),
            states: BTreeMap::new(),
            members: BTreeMap::new(),
            views: BTreeMap::new(),
            leaders: BTreeMap::new(),
            now: 0,
            times: BTreeMap::new(),
            newest_acknowledged: 0,
            expired: 0,
            former: None,
            rollouts: RolloutLedger::default(),
            is_scripted: false,
        };
        ledger.record_state();
        ledger
    }

    /// Records the leader of a term. Fails if another replica leads in the same term.
    pub(crate) fn record_leader(&mut self, term: u64, replica: ReplicaId) -> Result<(), String> {
        let first = *self.leaders.entry(term).or_insert(replica);
        if first != replica {
            return Err(format!("{first} and {replica} both lead in term {term}"));
        }
        Ok(())
    }

    /// The registry after the last index that any replica applied.
    pub(crate) fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Records what a replica applied. Fails if another replica applied something else at the same
    /// index.
    pub(crate) fn applied(
        &mut self,
        round: AppliedRound,
        keepalives: &KeepaliveLog,
    ) -> Result<(), String> {
        let mut at = None;
        if let Some(restored) = round.restored_at {
            if !self.states.contains_key(&restored) {
                return Err(format!("a snapshot of {restored}, which nobody applied"));
            }
            at = Some(restored);
        }
        for entry in round.entries {
            if at.is_some_and(|at| entry.index != at + 1) {
                return Err(format!("entry {} was applied after {at:?}", entry.index));
            }
            at = Some(entry.index);
            self.entry(entry, keepalives)?;
        }
        let applied = round.registry.applied().index;
        if at != Some(applied) {
            return Err(format!("applied {applied} without entry {at:?}"));
        }
        if self.states.get(&applied) != Some(&round.registry) {
            return Err(format!("replicas differ in their state at {applied}"));
        }
        let members = (self.members.entry(applied)).or_insert_with(|| Arc::clone(&round.members));
        if *members != round.members {
            return Err(format!("replicas differ in who is a member at {applied}"));
        }
        Ok(())
    }

    /// The members after the last index at which a replica ended a round.
    pub(crate) fn members(&self) -> Arc<Members> {
        let newest = self.members.last_key_value();
        newest
            .map(|(_, members)| Arc::clone(members))
            .unwrap_or_default()
    }

    /// The registry just before the first entry after `index` that applied this encoded command.
    pub(crate) fn state_before(&self, command: &Bytes, index: u64) -> Option<&Registry> {
        let mut later = self.results.range(index + 1..).map(|(index, _)| *index);
        let found = later.find(|index| self.entries[index].data == *command)?;
        self.states.get(&(found - 1))
    }

    /// Whether the entry at this index changed the members.
    pub(crate) fn changed_members(&self, index: u64) -> bool {
        (self.entries.get(&index)).is_some_and(|recorded| recorded.changes_members)
    }

    /// Checks the result that a client received for its command at this index.
    pub(crate) fn acknowledged(
        &mut self,
        index: u64,
        result: &Result<Outcome, Rejection>,
    ) -> Result<(), String> {
        if self.results.get(&index) == Some(result) {
            self.newest_acknowledged = self.newest_acknowledged.max(index);
            return Ok(());
        }
        Err(format!(
            "what was acknowledged at {index} is not what was applied"
        ))
    }

    /// Checks a view that a caller received.
    pub(crate) fn check_view(
        &self,
        service: &ServiceName,
        revision: u64,
        bytes: &Bytes,
    ) -> Result<(), String> {
        let found = self.views.get(&(service.clone(), revision));
        let checksum = found
            .and_then(|shown| shown.as_ref())
            .map(|shown| shown.checksum);
        if checksum == Some(trimtab_proto::checksum(bytes)) {
            return Ok(());
        }
        Err(format!("a view of {service} at {revision} that never was"))
    }

    /// Checks the revision and the digest of a delta that a caller received.
    pub(crate) fn check_delta(
        &self,
        service: &ServiceName,
        revision: u64,
        digest: u64,
    ) -> Result<(), String> {
        let found = self.views.get(&(service.clone(), revision));
        if found
            .and_then(|shown| shown.as_ref())
            .map(|shown| shown.digest)
            == Some(digest)
        {
            return Ok(());
        }
        Err(format!(
            "a delta of {service} to {revision}, which never was so"
        ))
    }

    /// Checks a message to a caller that a service did not exist at this revision.
    pub(crate) fn check_absent(&self, service: &ServiceName, revision: u64) -> Result<(), String> {
        if self.view_at(service, revision).is_none() {
            return Ok(());
        }
        Err(format!("{service} was said to be absent at {revision}"))
    }

    /// The view of a service at a revision.
    pub(crate) fn view_at(&self, service: &ServiceName, revision: u64) -> Option<&ServiceView> {
        if revision >= lost_registry::FIRST {
            return self.former.as_ref()?.view(service);
        }
        let until = (service.clone(), revision);
        let (found, view) = self.views.range(..=until).next_back()?;
        let is_here = found.0 == *service;
        is_here
            .then_some(view.as_ref())
            .flatten()
            .map(|shown| &shown.view)
    }

    /// The revision and the digest of the newest view of a service.
    pub(crate) fn newest(&self, service: &ServiceName) -> Option<(u64, u64)> {
        let until = (service.clone(), u64::MAX);
        let (found, view) = self.views.range(..=until).next_back()?;
        let is_here = found.0 == *service;
        let shown = is_here.then_some(view.as_ref()).flatten()?;
        Some((found.1, shown.digest))
    }

    /// Whether callers may still call an instance that the registry has removed. They keep it for a
    /// minute as a last resort, unless it was removed because another process had registered its
    /// address.
    pub(crate) fn may_be_retained(&self, service: &ServiceName, instance: &InstanceId) -> bool {
        let all = (service.clone(), 0)..=(service.clone(), u64::MAX);
        let newest_first = self.views.range(all).rev();
        let newest_first = newest_first.map(|((_, revision), shown)| (*revision, shown.as_ref()));
        let reused = newest_first.clone().find_map(|(_, shown)| shown);
        let reused = reused.map_or(0, |shown| shown.view.address_reuse.0);
        let lists = |shown: &RecordedView| shown.view.instances.get(instance).is_some();
        let without = newest_first.take_while(|(_, shown)| !shown.is_some_and(lists));
        without.last().is_some_and(|(removed, _)| removed > reused)
    }

    /// The revisions of all newest views.
    pub(crate) fn newest_revisions(&self) -> BTreeMap<ServiceName, u64> {
        let services = self.registry.services();
        services
            .filter_map(|service| Some((service.name().clone(), self.newest(service.name())?.0)))
            .collect()
    }

    fn entry(&mut self, mut entry: Entry, keepalives: &KeepaliveLog) -> Result<(), String> {
        let index = entry.index;
        let command = entry_command(&entry).map_err(|error| error.to_string())?;
        let change = entry_cluster_change(&entry).map_err(|error| error.to_string())?;
        let recorded = RecordedEntry {
            term: entry.term,
            changes_members: entry.get_entry_type() != EntryType::EntryNormal,
            data: entry.take_data(),
            context: entry.take_context(),
        };
        if let Some(known) = self.entries.get(&index) {
            if *known == recorded {
                return Ok(());
            }
            return Err(format!("replicas applied different entries at {index}"));
        }
        let last = self.registry.applied();
        if index != last.index + 1 || recorded.term < last.term {
            return Err(format!(
                "entry {index} of term {} after {last:?}",
                recorded.term
            ));
        }
        let at = Position {
            index,
            term: recorded.term,
        };
        if let Some(command) = command {
            let before = self.registry.clone();
            let applied = self.registry.apply(at, &command);
            check_step((&before, &self.registry), at, &command, &applied)?;
            if !self.is_scripted {
                let (states, is_accepted) = ((&before, &self.registry), applied.outcome.is_ok());
                let checked = (self.rollouts).check(states, (at, self.now), &command, is_accepted);
                checked.map_err(|reason| format!("at {index}: {reason}: {command:?}"))?;
            }
            self.check_live_instances(&recorded.data, &command, &applied, keepalives)?;
            self.results.insert(index, applied.outcome.clone());
            self.record_views(&applied.events);
        } else {
            self.registry.skip(at);
            if let Some(change) = change {
                self.registry.record(change);
            }
        }
        self.entries.insert(index, recorded);
        self.times.insert(index, self.now);
        self.record_state();
        Ok(())
    }

    fn record_state(&mut self) {
        let index = self.registry.applied().index;
        self.states.insert(index, self.registry.clone());
    }

    fn record_views(&mut self, events: &[Event]) {
        let index = self.registry.applied().index;
        for event in events {
            let (Event::ServiceChanged(service) | Event::ServiceEnded(service, _)) = event else {
                continue;
            };
            let view = self.registry.view(service).map(RecordedView::new);
            let revision = view.as_ref().map_or(index, |shown| shown.view.revision.0);
            self.views.insert((service.clone(), revision), view);
        }
    }

    /// Checks that no instance is removed whose keepalives the leader received in time.
    fn check_live_instances(
        &mut self,
        data: &Bytes,
        command: &Command,
        applied: &Applied,
        keepalives: &KeepaliveLog,
    ) -> Result<(), String> {
        if !matches!(command, Command::ExpireLeases(_)) {
            return Ok(());
        }
        let wrongful_expiries = keepalives.wrongful_expiries.get(data);
        for event in &applied.events {
            if let Event::LeaseEnded { key } = event {
                self.expired += 1;
                let wronged =
                    wrongful_expiries.and_then(|all| all.iter().find(|(of, _)| of == key));
                if let Some((_, reason)) = wronged {
                    return Err(format!("a living instance was removed: {reason}"));
                }
            }
        }
        Ok(())
    }
}
