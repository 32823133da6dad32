//! The ground truth for all checks: the entry applied at each index and the resulting state.
//!
//! The first replica to apply an index records its entry, and every other replica must match it.
//! The ledger also applies each entry to its own registry, checking invariants after every step.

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

/// Keepalives received by leaders, used to detect premature lease expirations.
#[derive(Debug, Default)]
pub(crate) struct KeepaliveLog {
    /// When each lease's keepalives reached the current leader's socket.
    renewals: BTreeMap<LeaseKey, KeepaliveTimes>,
    /// Premature expirations, keyed by the encoded command that proposed them.
    wrongful_expiries: BTreeMap<Bytes, Vec<(LeaseKey, String)>>,
}

/// Keepalive arrival times for one lease.
#[derive(Clone, Copy, Debug)]
struct KeepaliveTimes {
    /// The last keepalive that arrived within the TTL.
    in_time: u64,
    /// The first keepalive that arrived after the TTL had elapsed.
    late: Option<u64>,
}

/// The longest that a healthy leader leaves a keepalive unread. A keepalive that arrives after the
/// TTL isn't guaranteed to save the lease until this much time has passed.
const UNREAD_MAX_MS: u64 = 1_000;

/// Returns how long a lease lasts on the fastest possible clock, in milliseconds.
fn lease_duration(ttl: Ttl) -> u64 {
    ttl.as_millis() * 1_000 / (1_000 + crate::world::DRIFT_MAX)
}

impl KeepaliveLog {
    /// Records that a keepalive reached the current leader's socket.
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
        // By now the leader must have read the late keepalive, so restart the TTL from its arrival.
        if let Some(late) = reached.late.take_if(|late| *late + UNREAD_MAX_MS < now) {
            reached.in_time = late;
        }
        if ttl.is_some_and(|ttl| reached.in_time + ttl < now) {
            reached.late.get_or_insert(now);
        } else {
            (reached.in_time, reached.late) = (now, None);
        }
    }

    /// Records a proposal to expire `keys`, flagging any premature expirations.
    ///
    /// An expiration is premature if the leader received a keepalive within the TTL, allowing for
    /// maximum clock drift and two lease clock steps.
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
    /// The membership at each index where a replica finished a round.
    members: BTreeMap<u64, Arc<Members>>,
    /// Every view in the run, by service and revision. `None` marks the service's removal.
    views: BTreeMap<(ServiceName, u64), Option<RecordedView>>,
    /// The leader of each term.
    leaders: BTreeMap<u64, ReplicaId>,
    /// The current time, recorded in `times` when an entry is first applied.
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

/// A view with the hashes that callers verify.
#[derive(Debug)]
struct RecordedView {
    view: ServiceView,
    checksum: u64,
    /// Computed from the full view rather than incrementally.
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

    /// Records a term's leader, failing if the term already has a different one.
    pub(crate) fn record_leader(&mut self, term: u64, replica: ReplicaId) -> Result<(), String> {
        let first = *self.leaders.entry(term).or_insert(replica);
        if first != replica {
            return Err(format!(
                "replicas {first} and {replica} are both leaders in term {term}"
            ));
        }
        Ok(())
    }

    /// Returns the registry at the highest index applied by any replica.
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
                return Err(format!("restored a snapshot at unapplied index {restored}"));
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
            return Err(format!(
                "applied index is {applied}, but the last entry was {at:?}"
            ));
        }
        if self.states.get(&applied) != Some(&round.registry) {
            return Err(format!("replica state diverged at index {applied}"));
        }
        let members = (self.members.entry(applied)).or_insert_with(|| Arc::clone(&round.members));
        if *members != round.members {
            return Err(format!("membership diverged at index {applied}"));
        }
        Ok(())
    }

    /// Returns the latest recorded membership.
    pub(crate) fn members(&self) -> Arc<Members> {
        let newest = self.members.last_key_value();
        newest
            .map(|(_, members)| Arc::clone(members))
            .unwrap_or_default()
    }

    /// Finds the first occurrence of `command` after `index`, and returns the registry just before
    /// it.
    pub(crate) fn state_before(&self, command: &Bytes, index: u64) -> Option<&Registry> {
        let mut later = self.results.range(index + 1..).map(|(index, _)| *index);
        let found = later.find(|index| self.entries[index].data == *command)?;
        self.states.get(&(found - 1))
    }

    /// Returns whether the entry at `index` was a membership change.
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
            "the acknowledged result at index {index} differs from the applied one"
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
        Err(format!(
            "view of {service} at {revision} doesn't match the log"
        ))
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
            "delta of {service} to {revision} doesn't match the log"
        ))
    }

    /// Checks that a service reported as absent really didn't exist at `revision`.
    pub(crate) fn check_absent(&self, service: &ServiceName, revision: u64) -> Result<(), String> {
        if self.view_at(service, revision).is_none() {
            return Ok(());
        }
        Err(format!(
            "{service} was wrongly reported absent at {revision}"
        ))
    }

    /// Returns a service's view as of `revision`.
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

    /// Returns the revision and digest of a service's latest view.
    pub(crate) fn newest(&self, service: &ServiceName) -> Option<(u64, u64)> {
        let until = (service.clone(), u64::MAX);
        let (found, view) = self.views.range(..=until).next_back()?;
        let is_here = found.0 == *service;
        let shown = is_here.then_some(view.as_ref()).flatten()?;
        Some((found.1, shown.digest))
    }

    /// Returns whether callers may still send requests to an instance that the registry has
    /// removed.
    ///
    /// Callers retain removed instances for a minute as a last resort, unless the service's view
    /// has reported address reuse at or after the removal.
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

    /// Returns each service's latest view revision.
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

    /// Checks that no instance expires while its keepalives are reaching the leader in time.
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
                    return Err(format!("a live instance was removed: {reason}"));
                }
            }
        }
        Ok(())
    }
}
