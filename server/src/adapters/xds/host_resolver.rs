//! Resolves instance hostnames, because xDS clients only accept IP addresses.
//!
//! Lookups run in *rounds*, each of which resolves all of one service's hostnames. Services are
//! resolved independently, so a slow name server only delays the ones that depend on it.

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

use crate::instances::address_policy::AddressPolicy;

/// How often hostnames are re-resolved.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// Per-lookup timeout. If a lookup fails, the previous address stays in use.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to hold back a service's updates while new hostnames resolve. After this timeout,
/// updates are sent without the unresolved instances.
const PENDING_TIMEOUT: Duration = Duration::from_secs(5);

/// How often to check for services that have exceeded [`PENDING_TIMEOUT`].
const PENDING_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Number of unused hostnames that a service can accumulate before they're pruned.
const UNUSED_MAX: usize = 1_000;

/// Maximum number of services to resolve concurrently.
const CONCURRENT_SERVICES_MAX: usize = 16;

/// Maximum number of concurrent lookups per service.
const LOOKUPS_PER_SERVICE_MAX: usize = 8;

/// Number of rounds after which an unused name is dropped.
const ROUNDS_KEPT: u64 = 2;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Resolution {
    Address(SocketAddr),
    NotFound,
    /// The first lookup hasn't completed yet.
    Pending,
}

#[derive(Debug, Default)]
pub(super) struct HostResolver {
    services: Mutex<HashMap<ServiceName, Hosts>>,
    /// Incremented whenever any service completes a round or times out waiting for one.
    rounds: watch::Sender<u64>,
    /// Wakes [`HostResolver::run`] when there are new hostnames to resolve.
    new_names: Notify,
}

/// Resolution state for one service's hostnames.
#[derive(Debug, Default)]
struct Hosts {
    by_address: HashMap<Address, Host>,
    /// Number of completed lookup rounds.
    round: u64,
    /// Whether hostnames have been added since the last round started.
    has_new_names: bool,
    /// Whether a round is in progress.
    is_resolving: bool,
    /// When the service started waiting for new hostnames. Cleared once none are pending.
    pending_since: Option<Instant>,
    /// Whether the service has waited longer than [`PENDING_TIMEOUT`] for new hostnames to resolve.
    ///
    /// While this is set, pending hostnames are reported as not found. Otherwise, a service that
    /// keeps adding hostnames could hold up all of a client's updates.
    is_overdue: bool,
}

#[derive(Clone, Copy, Debug)]
struct Host {
    resolution: Resolution,
    /// The last round in which the name was used.
    used_in_round: u64,
}

impl HostResolver {
    /// Returns the cached resolution of `address`, scheduling a lookup if the address is a new
    /// hostname.
    pub(super) fn resolve(&self, service: &ServiceName, address: &Address) -> Resolution {
        if let Some(numeric) = address.socket_addr() {
            return Resolution::Address(numeric);
        }

        let mut services = self.services();
        let hosts = services.entry(service.clone()).or_default();
        let host = hosts.by_address.entry(address.clone()).or_insert_with(|| {
            hosts.has_new_names = true;
            hosts.pending_since.get_or_insert_with(Instant::now);
            self.new_names.notify_one();
            Host {
                resolution: Resolution::Pending,
                used_in_round: 0,
            }
        });

        host.used_in_round = hosts.round;
        match host.resolution {
            Resolution::Pending if hosts.is_overdue => Resolution::NotFound,
            resolution => resolution,
        }
    }

    /// Prunes hostnames that are no longer in `view`, once too many have accumulated.
    ///
    /// This bounds memory use, since a service can register new hostnames at any rate.
    pub(super) fn drop_unused(&self, view: &ServiceView) {
        let mut services = self.services();
        let Some(hosts) = services.get_mut(&view.service) else {
            return;
        };
        if hosts.by_address.len() > view.instances.len() + UNUSED_MAX {
            let used: HashSet<&Address> = view
                .instances
                .iter()
                .map(|instance| instance.address())
                .collect();
            hosts.by_address.retain(|address, _| used.contains(address));
        }
    }

    /// Marks services that have exceeded [`PENDING_TIMEOUT`] as overdue and notifies subscribers.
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

    /// Returns the number of lookup rounds completed for `service`.
    pub(super) fn round(&self, service: &ServiceName) -> u64 {
        self.services().get(service).map_or(0, |hosts| hosts.round)
    }

    /// Returns a receiver that is notified whenever resolutions may have changed.
    pub(super) fn rounds(&self) -> watch::Receiver<u64> {
        self.rounds.subscribe()
    }

    /// Resolves hostnames until the future is dropped, ignoring addresses that `policy` forbids.
    pub(super) async fn run(&self, policy: AddressPolicy) {
        let permits = Semaphore::new(CONCURRENT_SERVICES_MAX);
        let mut rounds = FuturesUnordered::new();
        let mut refresh = interval(REFRESH_INTERVAL);
        refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut check = interval(PENDING_CHECK_INTERVAL);
        check.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let new_rounds = tokio::select! {
                _ = refresh.tick() => self.start_rounds(|_| true),
                () = self.new_names.notified() => self.start_rounds(|hosts| hosts.has_new_names),
                Some(()) = rounds.next() => continue,
                _ = check.tick() => {
                    self.expire_pending();
                    continue;
                }
            };

            for (service, names) in new_rounds {
                let permits = &permits;
                rounds.push(async move {
                    // Acquiring can't fail, because the semaphore is never closed.
                    let _permit = permits.acquire().await;
                    self.look_up_all(&service, names, policy).await;
                });
            }
        }
    }

    /// Starts a round for each idle service that matches `is_due`, and returns the hostnames to
    /// resolve.
    fn start_rounds(&self, is_due: impl Fn(&Hosts) -> bool) -> Vec<(ServiceName, Vec<Address>)> {
        let mut new_rounds = Vec::new();
        for (service, hosts) in &mut *self.services() {
            if !hosts.is_resolving && is_due(hosts) {
                hosts.is_resolving = true;
                hosts.has_new_names = false;
                new_rounds.push((service.clone(), hosts.by_address.keys().cloned().collect()));
            }
        }
        new_rounds
    }

    async fn look_up_all(&self, service: &ServiceName, names: Vec<Address>, policy: AddressPolicy) {
        let lookups = names.into_iter().map(|address| async move {
            let socket_addr = look_up(&address, policy).await;
            (address, socket_addr)
        });
        let results: Vec<(Address, Option<SocketAddr>)> = stream::iter(lookups)
            .buffer_unordered(LOOKUPS_PER_SERVICE_MAX)
            .collect()
            .await;

        let mut services = self.services();
        let Some(hosts) = services.get_mut(service) else {
            return;
        };
        for (address, socket_addr) in results {
            if let Some(host) = hosts.by_address.get_mut(&address) {
                host.resolution = match (socket_addr, host.resolution) {
                    (Some(at), _) => Resolution::Address(at),
                    // Keep the previous address if the lookup failed.
                    (None, before @ Resolution::Address(_)) => before,
                    (None, _) => Resolution::NotFound,
                };
            }
        }

        let round = hosts.round;
        hosts
            .by_address
            .retain(|_, host| host.used_in_round + ROUNDS_KEPT >= round);
        hosts.round += 1;
        hosts.is_resolving = false;
        if hosts
            .by_address
            .values()
            .all(|host| host.resolution != Resolution::Pending)
        {
            hosts.pending_since = None;
            hosts.is_overdue = false;
        }

        if hosts.has_new_names {
            self.new_names.notify_one();
        }
        if hosts.by_address.is_empty() {
            services.remove(service);
        }

        drop(services);
        self.rounds.send_modify(|round| *round += 1);
    }

    fn services(&self) -> MutexGuard<'_, HashMap<ServiceName, Hosts>> {
        self.services.lock()
    }
}

/// Resolves a hostname to its lowest address, so that the result is independent of record order.
async fn look_up(address: &Address, policy: AddressPolicy) -> Option<SocketAddr> {
    match timeout(LOOKUP_TIMEOUT, lookup_host(address.to_string())).await {
        Ok(Ok(addresses)) => addresses
            .filter(|address| policy.allows(address.ip()))
            .min(),
        Ok(Err(_)) | Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn resolves_hostnames_and_passes_through_ip_addresses() {
        let address = |text| Address::parse(text).expect("valid");
        let service = ServiceName::parse("catalog").expect("valid");
        let hosts = Arc::new(HostResolver::default());
        let numeric = address("127.0.0.1:80");
        let at = Resolution::Address(([127, 0, 0, 1], 80).into());
        assert_eq!(hosts.resolve(&service, &numeric), at);
        let named = address("localhost:80");
        assert_eq!(hosts.resolve(&service, &named), Resolution::Pending);
        let mut rounds = hosts.rounds();
        let resolver = Arc::clone(&hosts);
        let task = tokio::spawn(async move {
            resolver
                .run(AddressPolicy {
                    allows_loopback: true,
                })
                .await
        });
        rounds.changed().await.expect("resolver should be alive");
        task.abort();
        let Resolution::Address(socket_addr) = hosts.resolve(&service, &named) else {
            panic!("{:?}", hosts.resolve(&service, &named));
        };
        assert!(socket_addr.ip().is_loopback());
    }

    #[tokio::test]
    async fn forbidden_addresses_do_not_resolve() {
        // `getaddrinfo` reads these as 169.254.169.254 and 127.0.0.1.
        for (name, expected) in [
            ("0xa9fea9fe:80", [false, false]),
            ("0x7f000001:80", [false, true]),
        ] {
            let name = Address::parse(name).expect("valid");
            for (allows_loopback, is_found) in [false, true].into_iter().zip(expected) {
                let found = look_up(&name, AddressPolicy { allows_loopback }).await;
                assert_eq!(found.is_some(), is_found, "{name}: {found:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn new_hostnames_do_not_extend_pending_timeout() {
        let service = ServiceName::parse("catalog").expect("valid");
        let hosts = HostResolver::default();
        let find = |number: usize| {
            let address = Address::parse(&format!("n{number}.test:80")).expect("valid");
            hosts.resolve(&service, &address)
        };
        let rounds = hosts.rounds();
        for number in 0..5 {
            assert_eq!(find(number), Resolution::Pending);
            tokio::time::advance(PENDING_CHECK_INTERVAL).await;
            hosts.expire_pending();
        }
        assert!(rounds.has_changed().expect("resolver should be alive"));
        assert_eq!(
            (find(0), find(6)),
            (Resolution::NotFound, Resolution::NotFound)
        );
    }
}
