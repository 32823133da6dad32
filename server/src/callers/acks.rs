//! The watchers of this replica, the revisions that they acknowledged, and their load reports.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use trimtab_proto::internal::v1::WatcherState;
use trimtab_registry::name::ServiceName;
use trimtab_tls::Identity;

use self::callers::{Caller, CallerLog, hash};
use self::in_flight::CallsByGroup;
use crate::callers::acks::min_acked_revision::{AckedRevisions, CallerCount};
use crate::load::reports::Reports;
use crate::sparse_map;

pub mod callers;
pub mod in_flight;
pub mod min_acked_revision;

/// A watcher whose stream ended counts for this time. Its process may still run and use its last
/// view. Clients are connected to another replica within 2 seconds.
pub const BACK_WITHIN: Duration = Duration::from_secs(3);

/// The kind of the watcher that stands for all DNS clients.
pub const DNS: &str = "DNS";

/// Maximum number of watchers of a service that are listed with id and name: those with the lowest
/// revisions. A service can have 100,000.
const NAMED_MAX: usize = 1_000;

/// Maximum number of subscriptions and groups with calls that count after their streams broke, for
/// each identity. So one client can neither fill the memory, nor hide a caller of another identity
/// that changes its replica.
const BROKEN_MAX: usize = 100_000;

#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct ConnectionId(u64);

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct WatcherCounts {
    /// Watchers with the client crate.
    pub clients: u64,
    /// Stock gRPC clients and Envoys.
    pub xds: u64,
    /// 1 while DNS clients may use an answer.
    pub dns: u64,
    /// Watchers that refused the last update.
    pub refusing: u64,
    /// Number of refused updates since the start.
    pub refusals: u64,
}

#[derive(Debug)]
pub struct Watchers {
    table: Mutex<Table>,
    /// Not in `table`, because the Raft thread must not wait until a long list of callers is built.
    reports: Mutex<Reports>,
    changed: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Table {
    next_connection: u64,
    caller_log: CallerLog,
    watchers: HashMap<ConnectionId, Watcher>,
    /// xDS clients on their streams of load reports.
    reporters: HashMap<ConnectionId, Watcher>,
    /// Watchers whose streams broke.
    broken: HashMap<ConnectionId, Watcher>,
    /// When they broke, the earliest first, with the identity of their client.
    broke_at: VecDeque<(Duration, ConnectionId, Option<Identity>)>,
    /// The sum of [`Watcher::entries`] in `broken`, by identity.
    broken_entries: HashMap<Option<Identity>, usize>,
    /// The acknowledged revisions of `watchers` and `broken`.
    acked: AckedRevisions,
    /// The watchers with calls in flight to each service.
    calling: BTreeSet<(ServiceName, ConnectionId)>,
    /// Number of refused updates since the start.
    refusals: u64,
}

impl Table {
    fn next_connection(&mut self) -> ConnectionId {
        let connection = ConnectionId(self.next_connection);
        self.next_connection += 1;
        connection
    }

    /// A watcher whose stream is open, or broke a moment ago.
    fn watcher(&self, connection: ConnectionId) -> Option<&Watcher> {
        let all = [&self.watchers, &self.reporters, &self.broken];
        all.into_iter().find_map(|some| some.get(&connection))
    }

    fn forget_broken(&mut self, now: Duration) {
        while let Some((since, ..)) = self.broke_at.front()
            && now.saturating_sub(*since) >= BACK_WITHIN
            && let Some((_, connection, identity)) = self.broke_at.pop_front()
        {
            if let Some(watcher) = self.broken.remove(&connection) {
                let entries = self.broken_entries.remove(&identity).unwrap_or_default();
                if entries > watcher.entries() {
                    self.broken_entries
                        .insert(identity, entries - watcher.entries());
                }
                self.uncount(connection, &watcher);
                if watcher.caller.is_listed_when_broken() {
                    self.unlist(&watcher);
                }
            }
        }
    }

    fn uncount(&mut self, connection: ConnectionId, watcher: &Watcher) {
        for (service, revision) in &watcher.confirmed {
            self.acked.remove(service, connection, *revision);
        }
        for (service, _) in watcher.in_flight.keys() {
            self.calling.remove(&(service.clone(), connection));
        }
    }

    /// Removes a watcher from the list of callers.
    fn unlist(&mut self, watcher: &Watcher) {
        for service in watcher.confirmed.keys() {
            self.caller_log.remove(service, &watcher.caller);
        }
    }
}

#[derive(Debug)]
struct Watcher {
    id: String,
    /// As in `trimtab.v1.Hello`. Only streams with the same id and secret belong to one process.
    secret: u64,
    name: String,
    kind: String,
    caller: Caller,
    confirmed: HashMap<ServiceName, u64>,
    refusals: HashMap<ServiceName, String>,
    in_flight: CallsByGroup,
}

impl Watcher {
    fn new(id: String, secret: u64, name: String, kind: String) -> Watcher {
        Watcher {
            caller: Caller::Id(hash(&id, secret)),
            id,
            secret,
            name,
            kind,
            confirmed: HashMap::new(),
            refusals: HashMap::new(),
            in_flight: CallsByGroup::new(),
        }
    }

    fn entries(&self) -> usize {
        self.confirmed.len() + self.in_flight.len()
    }
}

impl Default for Watchers {
    fn default() -> Watchers {
        Watchers {
            table: Mutex::default(),
            reports: Mutex::default(),
            changed: watch::Sender::new(0),
        }
    }
}

impl Watchers {
    /// Changes when a watcher comes or goes, and when the lowest acknowledged revision of a service
    /// changes.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// A DNS client asked for the first time.
    pub fn connect(&self, watcher_id: String, name: String, kind: String) -> ConnectionId {
        self.open(Watcher::new(watcher_id, 0, name, kind))
    }

    /// A client opened an xDS stream.
    pub fn connect_stock(
        &self,
        watcher_id: String,
        name: String,
        kind: String,
        host: IpAddr,
    ) -> ConnectionId {
        let caller = Caller::stock(&name, &kind, host);
        self.open(Watcher {
            caller,
            ..Watcher::new(watcher_id, 0, name, kind)
        })
    }

    /// A client with the client crate opened a watch stream.
    pub fn connect_client(&self, watcher_id: String, secret: u64, name: String) -> ConnectionId {
        // 0 is for DNS and xDS callers.
        self.open(Watcher::new(watcher_id, secret.max(1), name, String::new()))
    }

    fn open(&self, watcher: Watcher) -> ConnectionId {
        let mut table = self.lock();
        let connection = table.next_connection();
        table.watchers.insert(connection, watcher);
        connection
    }

    /// A stream was opened that only reads views. It does not count as a caller.
    pub fn connect_observer(&self) -> ConnectionId {
        self.lock().next_connection()
    }

    /// Number of watchers of a service, and of those that confirmed `revision`. A watcher whose
    /// stream broke counts for [`BACK_WITHIN`].
    pub fn count_of(&self, now: Duration, service: &ServiceName, revision: u64) -> CallerCount {
        let mut table = self.lock();
        table.forget_broken(now);
        table.acked.count(service, revision)
    }

    pub fn disconnect(&self, connection: ConnectionId) {
        let mut table = self.lock();
        if let Some(watcher) = table.watchers.remove(&connection) {
            table.uncount(connection, &watcher);
            table.unlist(&watcher);
        }
        drop(table);
        self.notify();
    }

    /// A stream broke. Its watcher counts for [`BACK_WITHIN`] longer.
    pub fn broke(&self, now: Duration, connection: ConnectionId, identity: Option<&Identity>) {
        let mut table = self.lock();
        table.forget_broken(now);
        let watcher = table.watchers.remove(&connection);
        let watcher = watcher.or_else(|| table.reporters.remove(&connection));
        let identity = identity.cloned();
        let entries = table
            .broken_entries
            .get(&identity)
            .copied()
            .unwrap_or_default();
        match watcher.filter(|watcher| watcher.entries() > 0) {
            Some(watcher) if entries < BROKEN_MAX => {
                let entries = entries + watcher.entries();
                table.broken_entries.insert(identity.clone(), entries);
                if !watcher.caller.is_listed_when_broken() {
                    table.unlist(&watcher);
                }
                table.broken.insert(connection, watcher);
                table.broke_at.push_back((now, connection, identity));
            }
            Some(forgotten) => {
                table.uncount(connection, &forgotten);
                table.unlist(&forgotten);
            }
            None => {}
        }
        drop(table);
        self.notify();
    }

    pub fn subscribe(&self, connection: ConnectionId, service: ServiceName) {
        let table = &mut *self.lock();
        if let Some(watcher) = table.watchers.get_mut(&connection) {
            watcher
                .confirmed
                .entry(service)
                .or_insert_with_key(|service| {
                    table.caller_log.add(service, &watcher.caller);
                    table.acked.add(service, connection, 0);
                    0
                });
        }
        self.notify();
    }

    pub fn unsubscribe(&self, connection: ConnectionId, service: &ServiceName) {
        let table = &mut *self.lock();
        if let Some(watcher) = table.watchers.get_mut(&connection)
            && let Some(revision) = watcher.confirmed.remove(service)
        {
            watcher.refusals.remove(service);
            sparse_map::shrink(&mut watcher.refusals);
            sparse_map::shrink(&mut watcher.confirmed);
            table.caller_log.remove(service, &watcher.caller);
            table.acked.remove(service, connection, revision);
        }
        self.notify();
    }

    /// The watcher uses `revision` of a service. Older revisions, and services without a
    /// subscription, are ignored.
    pub fn confirm(&self, connection: ConnectionId, service: &ServiceName, revision: u64) {
        let table = &mut *self.lock();
        if let Some(watcher) = table.watchers.get_mut(&connection)
            && let Some(confirmed) = watcher.confirmed.get_mut(service)
            && *confirmed < revision
        {
            let before = std::mem::replace(confirmed, revision);
            if !watcher.refusals.is_empty() {
                watcher.refusals.remove(service);
            }
            // Notify only when the lowest acknowledged revision of the service changed.
            if table.acked.advance(service, connection, before, revision) {
                self.notify();
            }
        }
    }

    /// The watcher refused an update of a service and keeps its last view. Ignored without a
    /// subscription.
    pub fn refuse(&self, connection: ConnectionId, service: &ServiceName, reason: String) {
        let table = &mut *self.lock();
        if let Some(watcher) = table.watchers.get_mut(&connection)
            && watcher.confirmed.contains_key(service)
        {
            table.refusals += 1;
            watcher.refusals.insert(service.clone(), reason);
        }
    }

    /// Whether all watchers of these services have confirmed `revision`, on each of their streams.
    /// [`Watchers::confirmations`] counts a watcher with two streams once.
    pub fn all_confirmed(&self, services: &[ServiceName], revision: u64) -> bool {
        let table = self.lock();
        let mut lowest = services
            .iter()
            .filter_map(|service| table.acked.lowest(service));
        lowest.all(|lowest| lowest >= revision)
    }

    /// The ack of each watcher of a service. A watcher with two streams counts once.
    pub fn confirmations(&self, now: Duration, service: &ServiceName) -> Vec<WatcherState> {
        let mut table = self.lock();
        table.forget_broken(now);
        let mut newest: HashMap<u64, (u64, &Watcher)> = HashMap::new();
        // A later one has a higher revision.
        for (revision, connection) in table.acked.of(service) {
            if let Some(watcher) = table.watcher(connection) {
                newest.insert(hash(&watcher.id, watcher.secret), (revision, watcher));
            }
        }
        let mut newest: Vec<(u64, (u64, &Watcher))> = newest.into_iter().collect();
        if newest.len() > NAMED_MAX {
            newest.select_nth_unstable_by_key(NAMED_MAX, |(_, (revision, _))| *revision);
        }
        let acks = newest.into_iter().enumerate();
        let acks = acks.map(|(place, (key, (revision, watcher)))| {
            let ack = WatcherState {
                kind: watcher.kind.clone(),
                service: service.to_string(),
                revision,
                ..WatcherState::default()
            };
            if place < NAMED_MAX {
                WatcherState {
                    watcher_id: watcher.id.clone(),
                    secret: watcher.secret,
                    name: watcher.name.clone(),
                    refusal: watcher.refusals.get(service).cloned().unwrap_or_default(),
                    ..ack
                }
            } else {
                WatcherState { secret: key, ..ack }
            }
        });
        acks.collect()
    }

    /// Numbers of watchers by kind.
    pub fn watcher_counts(&self) -> WatcherCounts {
        let table = self.lock();
        let mut watcher_counts = WatcherCounts {
            refusals: table.refusals,
            ..WatcherCounts::default()
        };
        for watcher in table.watchers.values() {
            match watcher.kind.as_str() {
                "" => watcher_counts.clients += 1,
                DNS => watcher_counts.dns += 1,
                _ => watcher_counts.xds += 1,
            }
            watcher_counts.refusing += u64::from(!watcher.refusals.is_empty());
        }
        watcher_counts
    }

    pub fn count(&self) -> usize {
        self.lock().watchers.len()
    }

    fn notify(&self) {
        self.changed
            .send_modify(|count| *count = count.wrapping_add(1));
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        // A panic in another thread must not disable acks.
        self.table.lock()
    }

    pub(crate) fn reports(&self) -> MutexGuard<'_, Reports> {
        self.reports.lock()
    }
}

#[cfg(test)]
mod tests;
