//! Resolves host names of instances, because xDS clients accept only IP addresses.
//!
//! The names of each service are looked up on their own. So a slow name server delays only the
//! services that use it.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use tokio::net::lookup_host;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use trimtab_registry::name::{Address, ServiceName};
use trimtab_registry::view::ServiceView;

/// Interval between two lookups of a name.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// Timeout of a lookup. After a failure the previous address stays.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A service waits for its first lookups at most this time. Then instances whose names are not
/// resolved are left out.
const PENDING_TIMEOUT: Duration = Duration::from_secs(5);

/// How often to look for services that have waited too long.
const PENDING_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Number of unused names that a service may have before they are dropped.
const UNUSED_MAX: usize = 1_000;

/// Maximum number of services whose names are looked up at a time.
const SERVICES_MAX: usize = 16;

/// Maximum number of lookups at a time for one service.
const LOOKUPS_PER_SERVICE_MAX: usize = 8;

/// Number of rounds after which an unused name is dropped.
const ROUNDS_KEPT: u64 = 2;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Resolution {
    Address(SocketAddr),
    NotFound,
    /// The lookup is in progress.
    Pending,
}

#[derive(Debug, Default)]
pub(super) struct HostResolver {
    services: Mutex<HashMap<ServiceName, Hosts>>,
    /// Number of completed rounds of all services.
    rounds: watch::Sender<u64>,
    /// Wakes [`HostResolver::run`] when a service has names that were never looked up.
    new_names: Notify,
}

/// The host names of one service.
#[derive(Debug, Default)]
struct Hosts {
    known: HashMap<Address, Host>,
    /// Number of completed rounds of lookups.
    round: u64,
    /// Whether there are names that no round has looked up.
    has_new: bool,
    /// Whether a round is in progress.
    is_busy: bool,
    /// Since when there have always been names whose first lookup is in progress.
    pending_since: Option<Instant>,
    /// Whether the service has waited for longer than [`PENDING_TIMEOUT`]. While this is set, new names
    /// begin no new wait. Otherwise one service could delay all updates of a client.
    is_overdue: bool,
}

#[derive(Clone, Copy, Debug)]
struct Host {
    found: Resolution,
    /// The last round in which the name was used.
    used_in_round: u64,
}

impl HostResolver {
    /// Resolves an address of a service. The flag is true for host names, which may change.
    pub(super) fn find(&self, service: &ServiceName, address: &Address) -> (Resolution, bool) {
        if let Some(numeric) = address.numeric() {
            return (Resolution::Address(numeric), false);
        }

        let mut services = self.services();
        let hosts = services.entry(service.clone()).or_default();
        let host = hosts.known.entry(address.clone()).or_insert_with(|| {
            hosts.has_new = true;
            hosts.pending_since.get_or_insert_with(Instant::now);
            self.new_names.notify_one();
            Host {
                found: Resolution::Pending,
                used_in_round: 0,
            }
        });

        host.used_in_round = hosts.round;
        match host.found {
            Resolution::Pending if hosts.is_overdue => (Resolution::NotFound, true),
            found => (found, true),
        }
    }

    /// Drops names that the newest view does not have, if there are many. A service can register
    /// new names at any rate.
    pub(super) fn drop_unused(&self, view: &ServiceView) {
        let mut services = self.services();
        let Some(hosts) = services.get_mut(&view.service) else {
            return;
        };
        if hosts.known.len() > view.instances.len() + UNUSED_MAX {
            let used: HashSet<&Address> = view
                .instances
                .iter()
                .map(|instance| instance.address())
                .collect();
            hosts.known.retain(|address, _| used.contains(address));
        }
    }

    /// Ends the wait of services that have waited too long.
    fn expire_pending(&self) {
        let mut services = self.services();
        let mut any_expired = false;
        for hosts in services.values_mut() {
            if !hosts.is_overdue
                && hosts
                    .pending_since
                    .is_some_and(|since| since.elapsed() >= PENDING_TIMEOUT)
            {
                hosts.is_overdue = true;
                any_expired = true;
            }
        }
        drop(services);

        if any_expired {
            self.rounds.send_modify(|round| *round += 1);
        }
    }

    /// Number of completed rounds of lookups for a service.
    pub(super) fn round(&self, service: &ServiceName) -> u64 {
        self.services().get(service).map_or(0, |hosts| hosts.round)
    }

    /// Notifies after rounds.
    pub(super) fn rounds(&self) -> watch::Receiver<u64> {
        self.rounds.subscribe()
    }

    /// Resolves names until it is cancelled.
    pub(super) async fn run(&self) {
        let permits = Semaphore::new(SERVICES_MAX);
        let mut rounds = FuturesUnordered::new();
        let mut refresh = interval(REFRESH_INTERVAL);
        refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut check = interval(PENDING_CHECK_INTERVAL);
        check.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let new_rounds = tokio::select! {
                _ = refresh.tick() => self.start_rounds(|_| true),
                () = self.new_names.notified() => self.start_rounds(|hosts| hosts.has_new),
                Some(()) = rounds.next() => continue,
                _ = check.tick() => {
                    self.expire_pending();
                    continue;
                }
            };

            for (service, names) in new_rounds {
                let permits = &permits;
                rounds.push(async move {
                    // This fails only if the semaphore is closed, which never happens here.
                    let _permit = permits.acquire().await;
                    self.look_up_all(&service, names).await;
                });
            }
        }
    }

    /// Begins a round for each service that has none in progress and is `due`. Returns the names
    /// to look up for each of these services.
    fn start_rounds(&self, due: impl Fn(&Hosts) -> bool) -> Vec<(ServiceName, Vec<Address>)> {
        let mut new_rounds = Vec::new();
        for (service, hosts) in &mut *self.services() {
            if !hosts.is_busy && due(hosts) {
                hosts.is_busy = true;
                hosts.has_new = false;
                new_rounds.push((service.clone(), hosts.known.keys().cloned().collect()));
            }
        }
        new_rounds
    }

    async fn look_up_all(&self, service: &ServiceName, names: Vec<Address>) {
        let lookups = names.into_iter().map(|address| async move {
            let found = look_up(&address).await;
            (address, found)
        });
        let found: Vec<(Address, Option<SocketAddr>)> = stream::iter(lookups)
            .buffer_unordered(LOOKUPS_PER_SERVICE_MAX)
            .collect()
            .await;

        let mut services = self.services();
        let Some(hosts) = services.get_mut(service) else {
            return;
        };
        for (address, found) in found {
            if let Some(host) = hosts.known.get_mut(&address) {
                host.found = match (found, host.found) {
                    (Some(at), _) => Resolution::Address(at),
                    // After a failed lookup, the previous address stays in use.
                    (None, before @ Resolution::Address(_)) => before,
                    (None, _) => Resolution::NotFound,
                };
            }
        }

        let round = hosts.round;
        hosts
            .known
            .retain(|_, host| host.used_in_round + ROUNDS_KEPT >= round);
        hosts.round += 1;
        hosts.is_busy = false;
        if hosts
            .known
            .values()
            .all(|host| host.found != Resolution::Pending)
        {
            hosts.pending_since = None;
            hosts.is_overdue = false;
        }

        if hosts.has_new {
            self.new_names.notify_one();
        }
        if hosts.known.is_empty() {
            services.remove(service);
        }

        drop(services);
        self.rounds.send_modify(|round| *round += 1);
    }

    fn services(&self) -> MutexGuard<'_, HashMap<ServiceName, Hosts>> {
        self.services.lock()
    }
}

/// Looks up a host name. Of several addresses the lowest is returned, so that the result does not
/// depend on their order.
async fn look_up(address: &Address) -> Option<SocketAddr> {
    match timeout(LOOKUP_TIMEOUT, lookup_host(address.to_string())).await {
        Ok(Ok(addresses)) => addresses.min(),
        // The lookup has failed or timed out.
        Ok(Err(_)) | Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn names_are_looked_up_and_addresses_are_not() {
        let address = |text| Address::parse(text).expect("valid");
        let service = ServiceName::parse("catalog").expect("valid");
        let hosts = Arc::new(HostResolver::default());
        let numeric = address("127.0.0.1:80");
        let at = Resolution::Address(([127, 0, 0, 1], 80).into());
        assert_eq!(hosts.find(&service, &numeric), (at, false));
        let named = address("localhost:80");
        assert_eq!(hosts.find(&service, &named), (Resolution::Pending, true));
        let mut rounds = hosts.rounds();
        let resolver = Arc::clone(&hosts);
        let task = tokio::spawn(async move { resolver.run().await });
        rounds.changed().await.expect("it runs");
        task.abort();
        let (Resolution::Address(found), true) = hosts.find(&service, &named) else {
            panic!("{:?}", hosts.find(&service, &named));
        };
        assert!(found.ip().is_loopback());
    }

    #[tokio::test(start_paused = true)]
    async fn service_with_ever_new_names_is_waited_for_once() {
        let service = ServiceName::parse("catalog").expect("valid");
        let hosts = HostResolver::default();
        let find = |number: usize| {
            let address = Address::parse(&format!("n{number}.test:80")).expect("valid");
            hosts.find(&service, &address).0
        };
        let rounds = hosts.rounds();
        for number in 0..5 {
            assert_eq!(find(number), Resolution::Pending);
            tokio::time::advance(PENDING_CHECK_INTERVAL).await;
            hosts.expire_pending();
        }
        assert!(rounds.has_changed().expect("it runs"));
        assert_eq!(
            (find(0), find(6)),
            (Resolution::NotFound, Resolution::NotFound)
        );
    }
}
