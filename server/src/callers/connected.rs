//! The callers that are connected to this replica, and the revisions that they acknowledged.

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

use self::in_flight::RequestsByGroup;
use self::polling::PollingCallers;
use crate::callers::connected::acked_revisions::{AckedRevisions, CallerCount};
use crate::callers::counts::CallerCounts;
use crate::callers::kind::CallerKind;
use crate::callers::wait_after_loss::CLIENT_RECONNECT_WINDOW;
use crate::sparse_map;

pub mod acked_revisions;
pub mod in_flight;
pub mod polling;

/// How long a caller still counts after its stream broke. The process of the caller may still run
/// and use its last view. Clients are connected to another replica within 2 seconds.
pub const RECONNECT_GRACE: Duration = Duration::from_secs(3);

/// Maximum number of callers of a service that are listed with id and name: those with the lowest
/// revisions. A service can have 100,000.
const NAMED_MAX: usize = 1_000;

/// Maximum number of entries that are kept for the broken streams of one identity. An entry is a
/// subscription, or a group with calls in flight. The limit is per identity, so that one client can
/// neither fill the memory, nor hide a caller of another identity that changes its replica.
const BROKEN_MAX: usize = 100_000;

/// The secret of the callers of adapters, which send none.
const NO_SECRET: u64 = 0;

#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct ConnectionId(u64);

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct CallerStats {
    /// Numbers of callers, by [`CallerKind::protocol`].
    pub by_protocol: BTreeMap<&'static str, u64>,
    /// Callers that refused the last update.
    pub nacking: u64,
    /// Number of refused updates since the start.
    pub nacks: u64,
}

/// How a caller follows routes.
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
    /// For each [`Protocol`], whether a caller was refused since [`ConnectedCallers::take_shed`].
    shed: [AtomicBool; 2],
}

#[derive(Debug, Default)]
struct Table {
    next_connection: u64,
    /// The subscriptions of `callers`.
    counts: CallerCounts,
    /// Increases with each change of `counts`.
    counts_version: u64,
    callers: HashMap<ConnectionId, Caller>,
    /// Callers that report their calls on a second stream.
    reporters: HashMap<ConnectionId, Caller>,
    /// Callers whose streams broke.
    broken: HashMap<ConnectionId, Caller>,
    /// The streams of the callers in `broken`, in the order in which they broke.
    broken_streams: VecDeque<BrokenStream>,
    /// No caller in `broken` is forgotten before this time.
    retain_broken_until: Duration,
    /// The sum of [`Caller::entries`] in `broken`, by identity.
    broken_entries: HashMap<Option<Identity>, usize>,
    /// The acknowledged revisions of `callers` and `broken`.
    acked: AckedRevisions,
    /// The callers with calls in flight to each service.
    with_in_flight: BTreeSet<(ServiceName, ConnectionId)>,
    /// The long calls to each group that an Envoy has exported last, and when.
    long_requests: BTreeMap<ServiceName, BTreeMap<GroupName, (u64, Duration)>>,
    /// The callers that have ever rejected an update. This set is small, so `count_of` searches it
    /// instead of all callers.
    nacking_connections: BTreeSet<ConnectionId>,
    /// Number of refused updates since the start.
    nacks: u64,
}

/// The newest ack of one process, which can have several streams.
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
    /// The identity of the client that had opened the stream.
    identity: Option<Identity>,
}

impl Table {
    fn next_connection(&mut self) -> ConnectionId {
        let connection = ConnectionId(self.next_connection);
        self.next_connection += 1;
        connection
    }

    /// A caller whose stream is open, or broke a moment ago.
    fn caller(&self, connection: ConnectionId) -> Option<&Caller> {
        [&self.callers, &self.reporters, &self.broken]
            .into_iter()
            .find_map(|callers| callers.get(&connection))
    }

    /// Forgets the callers whose streams broke at least [`RECONNECT_GRACE`] ago, unless
    /// `retain_broken_until` is still ahead.
    fn prune_broken(&mut self, now: Duration) {
        while let Some(oldest) = self.broken_streams.front()
            && now.saturating_sub(oldest.broke_at) >= RECONNECT_GRACE
            && now >= self.retain_broken_until
            && let Some(BrokenStream {
                connection,
                identity,
                ..
            }) = self.broken_streams.pop_front()
        {
            if let Some(caller) = self.broken.remove(&connection) {
                let entries = self.broken_entries.remove(&identity).unwrap_or_default();
                if entries > caller.entries() {
                    self.broken_entries
                        .insert(identity, entries - caller.entries());
                }
                self.forget(connection, &caller);
            }
        }
    }

    /// Removes the acks, the rejections and the calls in flight of a caller from the indexes.
    fn forget(&mut self, connection: ConnectionId, caller: &Caller) {
        self.nacking_connections.remove(&connection);
        for (service, revision) in &caller.confirmed {
            self.acked.remove(service, connection, *revision);
        }
        for (service, _) in caller.in_flight.keys() {
            self.with_in_flight.remove(&(service.clone(), connection));
        }
    }

    /// Removes a caller whose stream has ended from `callers`.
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
    /// The secret of `trimtab.v1.Hello`. Only streams with the same id and secret belong to one
    /// process.
    secret: u64,
    name: String,
    kind: CallerKind,
    zone: Box<str>,
    part_of: Option<CallerService>,
    /// The acknowledged revision of each subscribed service. It is 0 before the first ack.
    confirmed: HashMap<ServiceName, u64>,
    /// The reason for each service whose last update the caller has refused.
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

    /// The size of this caller, as it counts towards [`BROKEN_MAX`].
    fn entries(&self) -> usize {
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
    /// Changes when a caller comes or goes, and when the lowest acknowledged revision of a service
    /// changes.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// A caller of an adapter has connected.
    pub fn connect(&self, caller_id: String, name: String, kind: CallerKind) -> ConnectionId {
        self.open(Caller::new(caller_id, NO_SECRET, name, kind))
    }

    /// A client with the client crate opened a watch stream.
    pub fn connect_client(&self, caller_id: String, secret: u64, name: String) -> ConnectionId {
        // The secret is raised above `NO_SECRET`. Otherwise the client could pass for a caller of
        // an adapter: see `process_key`.
        self.open(Caller::new(
            caller_id,
            secret.max(1),
            name,
            CallerKind::client(),
        ))
    }

    /// Marks a caller as a link, for which changes wait only a short time.
    pub fn mark_as_link(&self, connection: ConnectionId) {
        if let Some(caller) = self.lock().callers.get_mut(&connection) {
            caller.kind = CallerKind::link();
        }
    }

    /// Sets the zone and the release that a caller has declared. They are only shown to operators.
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
        let connection = table.next_connection();
        table.callers.insert(connection, caller);
        connection
    }

    /// Returns an id for a stream that only reads views. Such a stream does not count as a caller.
    pub fn connect_observer(&self) -> ConnectionId {
        self.lock().next_connection()
    }

    /// Number of callers of a service, and number of callers that confirmed `revision`. A caller
    /// whose stream broke counts for [`RECONNECT_GRACE`].
    pub fn count_of(&self, now: Duration, service: &ServiceName, revision: u64) -> CallerCount {
        let mut table = self.lock();
        table.prune_broken(now);

        let mut count = table.acked.count(service, revision);
        let lagging = table
            .acked
            .callers(service)
            .take_while(|(acked, _)| *acked < revision);
        for (acked, connection) in lagging {
            // Only callers with an open stream count as behind. A caller whose stream broke may
            // have confirmed the revision at another replica.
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
            table.forget(connection, &caller);
        }
        drop(table);
        self.notify();
    }

    /// Records that a stream broke. The caller still counts for [`RECONNECT_GRACE`], unless its
    /// identity has reached the limit for broken streams.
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

        match caller.filter(|caller| caller.entries() > 0) {
            Some(caller) if entries < BROKEN_MAX => {
                let entries = entries + caller.entries();
                table.broken_entries.insert(identity.clone(), entries);
                table.broken.insert(connection, caller);
                table.broken_streams.push_back(BrokenStream {
                    broke_at: now,
                    connection,
                    identity,
                });
            }
            Some(forgotten) => table.forget(connection, &forgotten),
            None => {}
        }
        drop(table);
        self.notify();
    }

    /// Keeps the callers with broken streams for longer. Call this when this replica has lost its
    /// leader, or has just found one again. Callers that have left the replica for that reason may
    /// have to try all replicas, so they get as much time as the callers of a lost replica.
    pub fn expect_reconnects(&self, now: Duration) {
        let mut table = self.lock();
        table.prune_broken(now);
        table.retain_broken_until = now + CLIENT_RECONNECT_WINDOW;
    }

    /// The replica refused or closed a stream of a caller, because it is overloaded. Commands then
    /// wait for callers as after the loss of a replica. Call this method for each refused retry
    /// too.
    pub fn record_shed(&self, protocol: Protocol) {
        self.shed[protocol as usize].store(true, Ordering::Release);
    }

    /// Whether [`ConnectedCallers::record_shed`] was called since the last call of this method.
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

    /// The caller uses `revision` of a service. Older revisions, and services without a
    /// subscription, are ignored.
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

            // A wait can end only when the lowest acknowledged revision of the service changes, so
            // other acks wake no waiting task.
            if table.acked.advance(service, connection, before, revision) {
                self.notify();
            }
        }
    }

    /// The caller refused an update of a service and keeps its last view. Ignored without a
    /// subscription.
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

    /// Whether all callers of these services have confirmed `revision`, on each of their streams.
    /// [`ConnectedCallers::service_acks`] counts a caller with two streams once.
    pub fn all_acked(&self, services: &[ServiceName], revision: u64) -> bool {
        let table = self.lock();
        let mut lowest = services
            .iter()
            .filter_map(|service| table.acked.lowest(service));
        lowest.all(|lowest| lowest >= revision)
    }

    /// The ack of each caller of a service. A caller with two streams counts once.
    pub fn service_acks(&self, now: Duration, service: &ServiceName) -> Vec<CallerAck> {
        let polling = self.polling_acks(service);
        let mut table = self.lock();
        table.prune_broken(now);

        let mut newest: HashMap<u64, ProcessAck<'_>> = HashMap::new();
        // The revisions come in ascending order, so the newest ack of each process stays.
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

        // The callers with the lowest revisions are moved to the front, because only the first
        // `NAMED_MAX` are named.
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
                    // An ack without an id carries the key of its process as the secret, so that
                    // it can still be merged with the acks from other replicas.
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

    /// The numbers of connected callers, with a version that increases when they change.
    pub fn counts(&self) -> (u64, CallerCounts) {
        let table = self.lock();
        (table.counts_version, table.counts.clone())
    }

    fn notify(&self) {
        self.changed
            .send_modify(|count| *count = count.wrapping_add(1));
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }
}

/// Identifies a process on all replicas: a hash of its id and secret. Without an id, the secret is
/// the hash.
///
/// The callers of adapters have no secret, so their hash can be computed. Their hash is always odd,
/// and the hash of other callers is even. Otherwise a client could choose its own secret so that it
/// has the hash of such a caller, and acknowledge for it.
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
