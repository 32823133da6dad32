//! Tracks this replica's connected callers and the revisions they've acknowledged.
//!
//! Streams register their subscriptions, acks and in-flight requests here. When a stream breaks,
//! its caller is retained for a grace period, because it may still be routing with its last view.
//! Adapters supply callers that have no stream through `polling`.
//!
//! Times such as `now` are measured from replica startup.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::watch;
use tracing::trace;
use trimtab_proto::internal::v1::CallerAck;
use trimtab_registry::name::{CallerService, GroupName, ServiceName};
use trimtab_tls::Identity;

use self::in_flight::{LongRequests, RequestsByGroup};
use self::polling::PollingCallers;
use crate::callers::connected::acked_revisions::{AckedRevisions, CallerCount};
use crate::callers::counts::CallerCounts;
use crate::callers::kind::CallerKind;
use crate::callers::wait_after_loss::CLIENT_RECONNECT_WINDOW;
use crate::sparse_map;

pub mod acked_revisions;
pub mod in_flight;
pub mod polling;

/// How long a caller is retained after its stream breaks, since it may still be using its last
/// view. Clients reconnect to another replica within 2 seconds.
pub const RECONNECT_GRACE: Duration = Duration::from_secs(3);

/// A service can have 100,000 callers, so at most this many are listed with their ID and name. The
/// callers furthest behind take priority.
const NAMED_MAX: usize = 1_000;

/// Maximum entries (subscriptions and groups with in-flight requests) retained for one identity's
/// broken streams.
///
/// The limit bounds memory. It's per identity so that one client can't crowd out another's callers
/// while they switch replicas.
const BROKEN_ENTRIES_MAX: usize = 100_000;

/// The placeholder secret for adapter callers, which don't send one.
const NO_SECRET: u64 = 0;

#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct ConnectionId(u64);

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct CallerStats {
    /// Caller counts by [`CallerKind::protocol`].
    pub by_protocol: BTreeMap<&'static str, u64>,
    /// Callers that rejected their last update.
    pub nacking: u64,
    /// Total updates rejected since startup.
    pub nacks: u64,
}

/// The streaming protocol over which a caller receives routes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Protocol {
    Watch,
    Xds,
}

#[derive(Debug)]
pub struct ConnectedCallers {
    table: Mutex<Table>,
    polling: RwLock<Vec<Arc<dyn PollingCallers>>>,
    changed: watch::Sender<u64>,
    /// One flag per [`Protocol`], set when overload forces this replica to shed a caller and
    /// cleared by [`ConnectedCallers::take_shed`].
    shed: [AtomicBool; 2],
}

#[derive(Debug, Default)]
struct Table {
    next_connection: u64,
    /// Subscription counts for `callers`.
    counts: CallerCounts,
    /// Incremented whenever `counts` changes.
    counts_version: u64,
    callers: HashMap<ConnectionId, Caller>,
    /// Load report streams, for callers that report separately from their watch stream.
    reporters: HashMap<ConnectionId, Caller>,
    /// Callers whose streams recently broke.
    broken: HashMap<ConnectionId, Caller>,
    /// The expiry queue for `broken`, oldest first.
    broken_streams: VecDeque<BrokenStream>,
    /// Nothing in `broken` expires before this time.
    retain_broken_until: Duration,
    /// The sum of [`Caller::entry_count`] in `broken`, by identity.
    broken_entries: HashMap<Option<Identity>, usize>,
    /// An index of the revisions acknowledged by `callers` and `broken`.
    acked: AckedRevisions,
    /// An index of callers with in-flight requests, by service.
    with_in_flight: BTreeSet<(ServiceName, ConnectionId)>,
    /// Each group's long-running request count from the latest Envoy export.
    long_requests: BTreeMap<ServiceName, BTreeMap<GroupName, LongRequests>>,
    /// Callers that have ever rejected an update, so that `count_acks` doesn't need to scan all
    /// callers.
    nacking_connections: BTreeSet<ConnectionId>,
    /// Total updates rejected since startup.
    nacks: u64,
}

/// Caller counts, with a version that increments whenever they change.
pub(super) struct VersionedCounts {
    pub(super) version: u64,
    pub(super) counts: CallerCounts,
}

/// A process's latest ack across all of its streams.
struct ProcessAck<'a> {
    /// The result of [`process_key`].
    key: u64,
    revision: u64,
    caller: &'a Caller,
}

#[derive(Debug)]
struct BrokenStream {
    broke_at: Duration,
    connection: ConnectionId,
    /// The identity that opened the stream.
    identity: Option<Identity>,
}

impl Table {
    fn allocate_connection_id(&mut self) -> ConnectionId {
        let connection = ConnectionId(self.next_connection);
        self.next_connection += 1;
        connection
    }

    /// Looks up a caller whose stream is open or recently broke.
    fn caller(&self, connection: ConnectionId) -> Option<&Caller> {
        [&self.callers, &self.reporters, &self.broken]
            .into_iter()
            .find_map(|callers| callers.get(&connection))
    }

    /// Removes callers whose streams broke at least [`RECONNECT_GRACE`] ago. Does nothing before
    /// `retain_broken_until`.
    fn prune_broken(&mut self, now: Duration) {
        if now < self.retain_broken_until {
            return;
        }

        while let Some(oldest) = self.broken_streams.front()
            && now.saturating_sub(oldest.broke_at) >= RECONNECT_GRACE
            && let Some(stream) = self.broken_streams.pop_front()
        {
            if let Some(caller) = self.broken.remove(&stream.connection) {
                let entries = self
                    .broken_entries
                    .remove(&stream.identity)
                    .unwrap_or_default();
                if entries > caller.entry_count() {
                    self.broken_entries
                        .insert(stream.identity, entries - caller.entry_count());
                }
                self.remove_from_indexes(stream.connection, &caller);
            }
        }
    }

    /// Removes a caller from the ack, nack and in-flight indexes.
    fn remove_from_indexes(&mut self, connection: ConnectionId, caller: &Caller) {
        self.nacking_connections.remove(&connection);
        for (service, revision) in &caller.confirmed {
            self.acked.remove(service, connection, *revision);
        }
        for (service, _) in caller.in_flight.keys() {
            self.with_in_flight.remove(&(service.clone(), connection));
        }
    }

    /// Removes a caller from `callers` and decrements its subscription counts.
    fn close(&mut self, connection: ConnectionId) -> Option<Caller> {
        let caller = self.callers.remove(&connection)?;
        for service in caller.confirmed.keys() {
            self.counts.update(service, &caller.kind.origin, |count| {
                count.saturating_sub(1)
            });
            self.counts_version += 1;
        }
        Some(caller)
    }
}

#[derive(Debug)]
struct Caller {
    id: String,
    /// The secret from `trimtab.v1.Hello`. Streams belong to the same process only if both the ID
    /// and the secret match.
    secret: u64,
    name: String,
    kind: CallerKind,
    zone: Box<str>,
    part_of: Option<CallerService>,
    /// The acknowledged revision for each subscribed service, or 0 before the first ack.
    confirmed: HashMap<ServiceName, u64>,
    /// Why the caller rejected its last update, by service.
    nacks: HashMap<ServiceName, String>,
    in_flight: RequestsByGroup,
}

impl Caller {
    fn new(id: String, secret: u64, name: String, kind: CallerKind) -> Caller {
        Caller {
            zone: Box::default(),
            part_of: None,
            id,
            secret,
            name,
            kind,
            confirmed: HashMap::new(),
            nacks: HashMap::new(),
            in_flight: RequestsByGroup::new(),
        }
    }

    /// Returns how many entries this caller contributes toward [`BROKEN_ENTRIES_MAX`].
    fn entry_count(&self) -> usize {
        self.confirmed.len() + self.in_flight.len()
    }

    fn unnamed_ack(&self, service: &ServiceName, revision: u64) -> CallerAck {
        CallerAck {
            kind: self.kind.name.clone(),
            profile: self.kind.profile,
            service: service.to_string(),
            revision,
            ..CallerAck::default()
        }
    }

    fn named_ack(&self, service: &ServiceName, revision: u64) -> CallerAck {
        CallerAck {
            caller_id: self.id.clone(),
            secret: self.secret,
            name: self.name.clone(),
            zone: self.zone.to_string(),
            part_of: self
                .part_of
                .as_ref()
                .map(CallerService::to_string)
                .unwrap_or_default(),
            nack_message: self.nacks.get(service).cloned().unwrap_or_default(),
            ..self.unnamed_ack(service, revision)
        }
    }
}

impl Default for ConnectedCallers {
    fn default() -> ConnectedCallers {
        ConnectedCallers {
            table: Mutex::default(),
            polling: RwLock::default(),
            changed: watch::Sender::new(0),
            shed: Default::default(),
        }
    }
}

impl ConnectedCallers {
    /// Returns a receiver that's notified when subscriptions change or a service's lowest
    /// acknowledged revision advances.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Registers a caller that connected through an adapter.
    pub fn connect(&self, caller_id: String, name: String, kind: CallerKind) -> ConnectionId {
        self.open(Caller::new(caller_id, NO_SECRET, name, kind))
    }

    /// Registers a caller that uses the client crate.
    pub fn connect_client(&self, caller_id: String, secret: u64, name: String) -> ConnectionId {
        // `NO_SECRET` (zero) is reserved for callers that connect through an adapter. Raise the
        // client's secret to at least 1 so that it can't impersonate one of them. See
        // `process_key`.
        self.open(Caller::new(
            caller_id,
            secret.max(1),
            name,
            CallerKind::client(),
        ))
    }

    /// Marks a caller as a link from another registry. Commands only wait briefly for a link's ack.
    pub fn mark_as_link(&self, connection: ConnectionId) {
        if let Some(caller) = self.lock().callers.get_mut(&connection) {
            caller.kind = CallerKind::link();
        }
    }

    /// Records a caller's self-reported zone and release, for display only.
    pub fn set_details(
        &self,
        connection: ConnectionId,
        zone: &str,
        part_of: Option<CallerService>,
    ) {
        if let Some(caller) = self.lock().callers.get_mut(&connection) {
            caller.zone = zone.into();
            caller.part_of = part_of;
        }
    }

    fn open(&self, caller: Caller) -> ConnectionId {
        let mut table = self.lock();
        let connection = table.allocate_connection_id();
        table.callers.insert(connection, caller);
        connection
    }

    /// Allocates an ID for an observer, which receives views but doesn't count as a caller.
    pub fn connect_observer(&self) -> ConnectionId {
        self.lock().allocate_connection_id()
    }

    /// Counts a service's callers and how many have acknowledged `revision`. Disconnected callers
    /// are included for [`RECONNECT_GRACE`].
    pub fn count_acks(&self, now: Duration, service: &ServiceName, revision: u64) -> CallerCount {
        let mut table = self.lock();
        table.prune_broken(now);

        let mut count = table.acked.count(service, revision);
        let lagging = table
            .acked
            .callers(service)
            .take_while(|(acked, _)| *acked < revision);
        for (acked, connection) in lagging {
            // Don't report disconnected callers as lagging, since they may have acknowledged the
            // revision on another replica.
            if let Some(caller) = table.callers.get(&connection) {
                let profile = caller.kind.profile.unwrap_or_default();
                count.add_lagging(profile.confirms_within_seconds, acked);
            }
        }

        let rejecting = table
            .nacking_connections
            .iter()
            .filter_map(|connection| table.caller(*connection));
        count.rejecting += rejecting
            .filter(|caller| caller.nacks.contains_key(service))
            .count();
        drop(table);

        self.count_polling(service, revision, &mut count);
        count
    }

    pub fn disconnect(&self, connection: ConnectionId) {
        let mut table = self.lock();
        if let Some(caller) = table.close(connection) {
            table.remove_from_indexes(connection, &caller);
        }
        drop(table);
        self.notify();
    }

    /// Records that a stream broke. The caller is retained for [`RECONNECT_GRACE`], unless its
    /// identity already has too many broken streams.
    pub fn mark_broken(
        &self,
        now: Duration,
        connection: ConnectionId,
        identity: Option<&Identity>,
    ) {
        let mut table = self.lock();
        table.prune_broken(now);

        let caller = table
            .close(connection)
            .or_else(|| table.reporters.remove(&connection));
        let identity = identity.cloned();
        let entries = table
            .broken_entries
            .get(&identity)
            .copied()
            .unwrap_or_default();

        match caller.filter(|caller| caller.entry_count() > 0) {
            Some(caller) if entries < BROKEN_ENTRIES_MAX => {
                let entries = entries + caller.entry_count();
                table.broken_entries.insert(identity.clone(), entries);
                table.broken.insert(connection, caller);
                table.broken_streams.push_back(BrokenStream {
                    broke_at: now,
                    connection,
                    identity,
                });
            }
            Some(forgotten) => table.remove_from_indexes(connection, &forgotten),
            None => {}
        }
        drop(table);
        self.notify();
    }

    /// Extends the grace period for broken streams. Call this when the replica loses or regains its
    /// leader.
    ///
    /// Callers that leave a leaderless replica may have to try every other replica, so they get as
    /// long to reconnect as if this replica had failed.
    pub fn expect_reconnects(&self, now: Duration) {
        let mut table = self.lock();
        table.prune_broken(now);
        table.retain_broken_until = now + CLIENT_RECONNECT_WINDOW;
    }

    /// Records that a caller's stream was rejected or closed because of overload.
    ///
    /// Commands then wait for callers to reconnect, as they do after a replica failure. Call this
    /// for every rejected retry too.
    pub fn record_shed(&self, protocol: Protocol) {
        self.shed[protocol as usize].store(true, Ordering::Release);
    }

    /// Returns and clears the flag set by [`ConnectedCallers::record_shed`].
    pub fn take_shed(&self, protocol: Protocol) -> bool {
        self.shed[protocol as usize].swap(false, Ordering::AcqRel)
    }

    pub fn subscribe(&self, connection: ConnectionId, service: ServiceName) {
        let table = &mut *self.lock();
        if let Some(caller) = table.callers.get_mut(&connection)
            && let Entry::Vacant(entry) = caller.confirmed.entry(service)
        {
            table
                .counts
                .update(entry.key(), &caller.kind.origin, |count| count + 1);
            table.counts_version += 1;
            table.acked.add(entry.key(), connection, 0);
            entry.insert(0);
        }
        self.notify();
    }

    pub fn unsubscribe(&self, connection: ConnectionId, service: &ServiceName) {
        let table = &mut *self.lock();
        if let Some(caller) = table.callers.get_mut(&connection)
            && let Some(revision) = caller.confirmed.remove(service)
        {
            caller.nacks.remove(service);
            sparse_map::shrink(&mut caller.nacks);
            sparse_map::shrink(&mut caller.confirmed);

            table.counts.update(service, &caller.kind.origin, |count| {
                count.saturating_sub(1)
            });
            table.counts_version += 1;
            table.acked.remove(service, connection, revision);
        }
        self.notify();
    }

    /// Records a caller's ack. Does nothing if the caller has already acknowledged this revision or
    /// a later one, or isn't subscribed to the service.
    pub fn confirm(&self, connection: ConnectionId, service: &ServiceName, revision: u64) {
        let table = &mut *self.lock();
        if let Some(caller) = table.callers.get_mut(&connection)
            && let Some(confirmed) = caller.confirmed.get_mut(service)
            && *confirmed < revision
        {
            let before = std::mem::replace(confirmed, revision);
            if !caller.nacks.is_empty() {
                caller.nacks.remove(service);
            }
            trace!(
                %service,
                revision,
                caller = caller.id.as_str(),
                name = caller.name.as_str(),
                "ack received"
            );

            // Waiters only care about the service's lowest acknowledged revision, so don't wake
            // them for other acks.
            if table.acked.advance(service, connection, before, revision) {
                self.notify();
            }
        }
    }

    /// Records that a caller rejected an update and kept its previous view. Does nothing if the
    /// caller isn't subscribed to the service.
    pub fn record_nack(&self, connection: ConnectionId, service: &ServiceName, reason: String) {
        let table = &mut *self.lock();
        if let Some(caller) = table.callers.get_mut(&connection)
            && caller.confirmed.contains_key(service)
        {
            table.nacks += 1;
            table.nacking_connections.insert(connection);
            caller.nacks.insert(service.clone(), reason);
        }
    }

    /// Returns whether every stream subscribed to `services` has acknowledged `revision`.
    ///
    /// Unlike [`ConnectedCallers::service_acks`], this doesn't merge streams from the same caller.
    pub fn all_acked(&self, services: &[ServiceName], revision: u64) -> bool {
        let table = self.lock();
        let mut lowest = services
            .iter()
            .filter_map(|service| table.acked.lowest(service));
        lowest.all(|lowest| lowest >= revision)
    }

    /// Returns the latest ack from each of a service's callers, merging streams from the same
    /// caller.
    pub fn service_acks(&self, now: Duration, service: &ServiceName) -> Vec<CallerAck> {
        let polling = self.polling_acks(service);
        let mut table = self.lock();
        table.prune_broken(now);

        let mut newest: HashMap<u64, ProcessAck<'_>> = HashMap::new();
        // Revisions are in ascending order, so each process's latest ack wins.
        for (revision, connection) in table.acked.callers(service) {
            if let Some(caller) = table.caller(connection) {
                let key = process_key(&caller.id, caller.secret);
                newest.insert(
                    key,
                    ProcessAck {
                        key,
                        revision,
                        caller,
                    },
                );
            }
        }

        // Only the first `NAMED_MAX` callers are named, so put those furthest behind first.
        let mut acks: Vec<ProcessAck<'_>> = newest.into_values().collect();
        if acks.len() > NAMED_MAX {
            acks.select_nth_unstable_by_key(NAMED_MAX, |ack| ack.revision);
        }

        acks.into_iter()
            .enumerate()
            .map(|(index, ack)| {
                if index < NAMED_MAX {
                    ack.caller.named_ack(service, ack.revision)
                } else {
                    // The remaining acks omit the caller's ID and name. Send the process key in the
                    // `secret` field, so that acks from the same process can still be merged across
                    // replicas.
                    CallerAck {
                        secret: ack.key,
                        ..ack.caller.unnamed_ack(service, ack.revision)
                    }
                }
            })
            .chain(polling)
            .collect()
    }

    pub fn caller_stats(&self) -> CallerStats {
        let mut caller_stats = CallerStats::default();
        for callers in self.polling.read().iter() {
            *caller_stats
                .by_protocol
                .entry(callers.kind().protocol)
                .or_default() += callers.count() as u64;
        }

        let table = self.lock();
        caller_stats.nacks = table.nacks;
        for caller in table.callers.values() {
            *caller_stats
                .by_protocol
                .entry(caller.kind.protocol)
                .or_default() += 1;
            caller_stats.nacking += u64::from(!caller.nacks.is_empty());
        }
        caller_stats
    }

    pub fn count(&self) -> usize {
        self.lock().callers.len()
    }

    /// Returns the caller counts by service and origin.
    pub fn counts(&self) -> CallerCounts {
        self.lock().counts.clone()
    }

    pub(super) fn versioned_counts(&self) -> VersionedCounts {
        let table = self.lock();
        VersionedCounts {
            version: table.counts_version,
            counts: table.counts.clone(),
        }
    }

    fn notify(&self) {
        self.changed
            .send_modify(|count| *count = count.wrapping_add(1));
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }
}

/// Hashes a caller's ID and secret into a key that identifies its process across replicas.
///
/// An anonymous ack has an empty ID and carries its key in `secret`, which is returned unchanged.
///
/// Callers that connect through an adapter have no secret, so anyone can compute their keys. A
/// client could then choose a secret that produces the same key, and ack on that caller's behalf.
/// To prevent this, adapter callers get odd keys and all other callers get even keys.
pub(super) fn process_key(caller_id: &str, secret: u64) -> u64 {
    let id = trimtab_proto::checksum(caller_id.as_bytes());
    match (caller_id, secret) {
        ("", hash) => hash,
        (_, NO_SECRET) => id | 1,
        _ => (id ^ secret) & !1,
    }
}

#[cfg(test)]
mod tests;
