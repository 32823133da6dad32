//! Maps hosts to releases, to identify callers that are only known by IP address.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use trimtab_registry::name::CallerService;
use trimtab_registry::state::Registry;

/// The index is cached for this long, or `CACHE_TTL_FACTOR` times its build time if that's longer.
const CACHE_TTL_MIN: Duration = Duration::from_secs(2);
const CACHE_TTL_FACTOR: u32 = 100;

/// The release running on each host, or `None` if the host runs several.
#[derive(Debug, Default)]
pub(crate) struct Hosts(HashMap<IpAddr, Option<CallerService>>);

/// A lazily built, periodically expiring host index.
#[derive(Debug, Default)]
pub(crate) struct HostsCache(Mutex<Option<CachedHosts>>);

#[derive(Debug)]
struct CachedHosts {
    hosts: Arc<Hosts>,
    valid_until: Instant,
}

impl Hosts {
    fn new(registry: &Registry) -> Hosts {
        let mut hosts = HashMap::new();
        for service in registry.services() {
            for instance in service.instances() {
                let Ok(address) = instance.address().as_str().parse::<SocketAddr>() else {
                    continue;
                };
                let release = Some(CallerService {
                    service: service.name().clone(),
                    group: Some(instance.group().clone()),
                });
                let entry = hosts.entry(address.ip()).or_insert_with(|| release.clone());
                if *entry != release {
                    *entry = None;
                }
            }
        }
        Hosts(hosts)
    }

    /// Returns the release running on `host`, if there's exactly one.
    pub(crate) fn release_at(&self, host: IpAddr) -> Option<CallerService> {
        self.0.get(&host.to_canonical())?.clone()
    }
}

impl HostsCache {
    pub(crate) fn get(&self, registry: impl FnOnce() -> Registry) -> Arc<Hosts> {
        let mut cached = self.0.lock();
        let now = Instant::now();
        cached.take_if(|entry| entry.valid_until <= now);

        let entry = cached.get_or_insert_with(|| {
            let hosts = Arc::new(Hosts::new(&registry()));
            let valid_for = CACHE_TTL_MIN.max(now.elapsed() * CACHE_TTL_FACTOR);
            CachedHosts {
                hosts,
                valid_until: now + valid_for,
            }
        });
        Arc::clone(&entry.hosts)
    }
}
