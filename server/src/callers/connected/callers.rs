//! The list of this replica's callers, and its last changes, for the other replicas.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use trimtab_proto::internal::v1::CallersVersion;
pub use trimtab_proto::internal::v1::{CallerListUpdate, ServiceCallers};
use trimtab_registry::name::ServiceName;

use crate::callers::connected::Callers;

/// Callers by service name.
pub type CallersByService = BTreeMap<String, ServiceCallers>;

/// As [`CallersByService`]. A clone shares its memory, so that it can be saved in the background.
pub type CallerList = OrdMap<String, Arc<ServiceCallers>>;

/// Numbers of xDS callers, as in [`ServiceCallers::stock`].
pub type StockCallers = BTreeMap<String, u32>;

/// The log keeps at least this number of changes.
const CHANGES_KEPT_MIN: usize = 1_024;

/// A caller, as other replicas see it.
#[derive(Clone, Debug)]
pub(crate) enum Listed {
    /// The hash of an id, as in [`ServiceCallers::ids`].
    Id(u64),
    /// An xDS client: its node id, its program and its host. Otherwise another client could take
    /// its place after the loss of a replica.
    Stock(Arc<str>),
}

/// The last changes of the list of callers.
#[derive(Debug, Default)]
pub(crate) struct CallerLog {
    /// Number of all changes since the start.
    changes: u64,
    /// The last changes, the oldest first. If another replica needs more of them, the whole list is
    /// shorter.
    last: VecDeque<CallerChange>,
    /// Length of the list. A caller counts once for each of its services.
    callers: usize,
}

#[derive(Debug)]
struct CallerChange {
    service: ServiceName,
    caller: Listed,
    is_added: bool,
}

/// Identifies a caller: a hash of its id and secret, as in [`ServiceCallers::ids`]. Without an id,
/// the secret is the hash.
///
/// DNS and xDS callers have no secret, so their hash can be computed. It is always odd, and that of
/// other callers is even. Otherwise a client could choose its own secret so that it has the hash of
/// such a caller, and acknowledge for it.
pub fn hash(caller_id: &str, secret: u64) -> u64 {
    let id = trimtab_proto::checksum(caller_id.as_bytes());
    match (caller_id, secret) {
        ("", hash) => hash,
        (_, 0) => id | 1,
        _ => (id ^ secret) & !1,
    }
}

/// Applies the changes of an update to the list before it.
pub fn apply_changes(list: &mut CallerList, update: CallerListUpdate) {
    for (service, added) in update.added {
        let callers = Arc::make_mut(list.entry(service).or_default());
        callers.ids.extend(added.ids);
        for (caller, count) in added.stock {
            let known = callers.stock.entry(caller).or_default();
            *known = known.saturating_add(count);
        }
    }
    for (service, removed) in update.removed {
        let Some(callers) = list.get_mut(&service) else {
            continue;
        };
        let callers = Arc::make_mut(callers);
        let mut ids: HashMap<u64, usize> = HashMap::new();
        for id in removed.ids {
            *ids.entry(id).or_default() += 1;
        }
        // An id is in the list once for each stream of the caller.
        callers.ids.retain(|id| match ids.get_mut(id) {
            Some(left) if *left > 0 => {
                *left -= 1;
                false
            }
            _ => true,
        });
        for (caller, count) in removed.stock {
            if let Some(known) = callers.stock.get_mut(&caller) {
                *known = known.saturating_sub(count);
            }
        }
        callers.stock.retain(|_, count| *count > 0);
        if callers.ids.is_empty() && callers.stock.is_empty() {
            list.remove(&service);
        }
    }
}

// === impl Listed ===

impl Listed {
    /// An xDS client.
    pub(crate) fn stock(name: &str, kind: &str, host: IpAddr) -> Listed {
        Listed::Stock(format!("{name} ({kind}) at {host}").into())
    }

    /// Whether it counts after its stream broke. An xDS client has no fixed id, so it would count
    /// twice when it is back.
    pub(crate) fn is_listed_when_broken(&self) -> bool {
        matches!(self, Listed::Id(_))
    }

    fn add_to(&self, list: &mut CallersByService, service: &ServiceName) {
        let callers = match list.get_mut(service.as_str()) {
            Some(callers) => callers,
            None => list.entry(service.to_string()).or_default(),
        };
        match self {
            Listed::Id(id) => callers.ids.push(*id),
            Listed::Stock(name) => *callers.stock.entry(name.to_string()).or_default() += 1,
        }
    }
}

// === impl CallerLog ===

impl CallerLog {
    pub(crate) fn add(&mut self, service: &ServiceName, caller: &Listed) {
        self.callers += 1;
        self.push(service, caller, true);
    }

    pub(crate) fn remove(&mut self, service: &ServiceName, caller: &Listed) {
        self.callers = self.callers.saturating_sub(1);
        self.push(service, caller, false);
    }

    fn push(&mut self, service: &ServiceName, caller: &Listed, is_added: bool) {
        self.changes += 1;
        self.last.push_back(CallerChange {
            service: service.clone(),
            caller: caller.clone(),
            is_added,
        });
        while self.last.len() > self.callers.max(CHANGES_KEPT_MIN) {
            self.last.pop_front();
        }
    }

    /// The number of the list's version. The first is 1.
    fn version(&self) -> u64 {
        self.changes + 1
    }

    /// The changes since a version. `None`: they are not known any more.
    fn since(&self, version: u64) -> Option<impl Iterator<Item = &CallerChange>> {
        let missing = self.version().checked_sub(version)?;
        let known = self
            .last
            .len()
            .checked_sub(usize::try_from(missing).ok()?)?;
        (version > 0).then(|| self.last.range(known..))
    }
}

// === impl Callers ===

impl Callers {
    /// The number of the version of the list of callers.
    pub fn caller_list_version(&self, now: Duration) -> u64 {
        let mut table = self.lock();
        table.forget_broken(now);
        table.caller_log.version()
    }

    /// The changes of the list of callers since `known`, or the whole list. `run` stands for this
    /// run of the process.
    pub fn caller_list(
        &self,
        now: Duration,
        run: u64,
        known: Option<CallersVersion>,
    ) -> CallerListUpdate {
        let mut table = self.lock();
        table.forget_broken(now);
        let number = table.caller_log.version();
        let mut update = CallerListUpdate {
            version: Some(CallersVersion { run, number }),
            ..CallerListUpdate::default()
        };
        let known = known.filter(|known| known.run == run);
        let known = known.map_or(0, |known| known.number);
        if let Some(changes) = table.caller_log.since(known) {
            update.since = known;
            for change in changes {
                let list = if change.is_added {
                    &mut update.added
                } else {
                    &mut update.removed
                };
                change.caller.add_to(list, &change.service);
            }
            return update;
        }
        let broken = table.broken.values();
        let broken = broken.filter(|caller| caller.listed.is_listed_when_broken());
        for caller in table.callers.values().chain(broken) {
            for service in caller.confirmed.keys() {
                caller.listed.add_to(&mut update.added, service);
            }
        }
        update
    }

    /// The callers of a service by xDS that are connected.
    pub fn stock_callers_of(&self, service: &ServiceName) -> StockCallers {
        let mut callers = StockCallers::new();
        let table = self.lock();
        for (_, connection) in table.acked.of(service) {
            let caller = table.callers.get(&connection);
            if let Some(Listed::Stock(name)) = caller.map(|caller| &caller.listed) {
                *callers.entry(name.to_string()).or_default() += 1;
            }
        }
        callers
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::callers::connected::BACK_WITHIN;

    /// A copy of the list on another replica.
    #[derive(Default)]
    struct Copy {
        version: Option<CallersVersion>,
        list: CallerList,
    }

    impl Copy {
        /// Updates the copy, and checks that it is equal to the whole list. Returns the number of
        /// services in the update; `None` if it was the whole list.
        fn update(&mut self, now: Duration, callers: &Callers) -> Option<usize> {
            let update = callers.caller_list(now, 7, self.version);
            let is_whole = update.since == 0;
            if is_whole {
                self.list.clear();
            }
            self.version = update.version;
            let services = update.added.len() + update.removed.len();
            apply_changes(&mut self.list, update);
            let sorted = |(service, callers): (&String, &ServiceCallers)| {
                let mut callers = callers.clone();
                callers.ids.sort_unstable();
                (service.clone(), callers)
            };
            let whole = callers.caller_list(now, 7, None).added;
            let whole: CallersByService = whole.iter().map(sorted).collect();
            let list = self
                .list
                .iter()
                .map(|(service, callers)| (service, &**callers));
            assert_eq!(list.map(sorted).collect::<CallersByService>(), whole);
            (!is_whole).then_some(services)
        }
    }

    #[test]
    fn other_replicas_get_only_the_changes_of_the_list() {
        let callers = Callers::default();
        let service = |number| ServiceName::parse(&format!("s{number}")).expect("valid");
        let connect = |id: &str, kind: &str| {
            let (id, name, kind) = (id.to_owned(), "web".to_owned(), kind.to_owned());
            let connection = if kind.is_empty() {
                callers.connect(id, name, kind)
            } else {
                callers.connect_stock(id, name, kind, [127, 0, 0, 1].into())
            };
            (0..100).for_each(|number| callers.subscribe(connection, service(number)));
            connection
        };
        let (now, mut copy) = (Duration::ZERO, Copy::default());
        let _two_streams = [connect("w1", ""), connect("w1", "")];
        let (client, stock) = (connect("w2", ""), connect("w3", "gRPC Go 1.80"));
        assert_eq!(copy.update(now, &callers), None);
        assert_eq!(copy.update(now, &callers), Some(0));

        callers.unsubscribe(client, &service(1));
        callers.subscribe(client, service(200));
        assert_eq!(copy.update(now, &callers), Some(2));

        // A caller with the client crate stays in the list until it must be back.
        callers.broke(now, client, None);
        assert_eq!(copy.update(now, &callers), Some(0));
        callers.broke(now, stock, None);
        assert_eq!(copy.update(now, &callers), Some(100));
        assert_eq!(copy.update(now + BACK_WITHIN, &callers), Some(100));
        assert!(!copy.list.contains_key("s200"));

        // The changes are more than the callers.
        for _ in 0..CHANGES_KEPT_MIN {
            let connection = callers.connect("w4".to_owned(), "web".to_owned(), String::new());
            callers.subscribe(connection, service(1));
            callers.disconnect(connection);
        }
        assert_eq!(copy.update(now + BACK_WITHIN, &callers), None);
    }
}
