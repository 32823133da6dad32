//! Finds the release that runs on a host, for callers that are known only by their IP address.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use trimtab_registry::name::CallerService;
use trimtab_registry::state::Registry;

/// The index is built again after this time, or after so many times the duration of its last build.
const CACHE_TTL_MIN: Duration = Duration::from_secs(2);
const CACHE_TTL_FACTOR: u32 = 100;

/// The release of each host. `None`: the host has instances of several releases.
#[derive(Debug, Default)]
pub(crate) struct Hosts(HashMap<IpAddr, Option<CallerService>>);

/// Keeps a recent index. Only a replica that needs one builds it.
#[derive(Debug, Default)]
pub(crate) struct HostsCache(Mutex<Option<(Instant, Arc<Hosts>)>>);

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
                let known = hosts.entry(address.ip()).or_insert_with(|| release.clone());
                if *known != release {
                    *known = None;
                }
            }
        }
        Hosts(hosts)
    }

    /// The release on this host, if it is the only one there.
    pub(crate) fn release_at(&self, host: IpAddr) -> Option<CallerService> {
        self.0.get(&host.to_canonical())?.clone()
    }
}

impl HostsCache {
    pub(crate) fn get(&self, registry: impl FnOnce() -> Registry) -> Arc<Hosts> {
        let mut cached = self.0.lock();
        let now = Instant::now();
        cached.take_if(|(valid_until, _)| *valid_until <= now);

        let (_, hosts) = cached.get_or_insert_with(|| {
            let hosts = Arc::new(Hosts::new(&registry()));
            let valid_for = CACHE_TTL_MIN.max(now.elapsed() * CACHE_TTL_FACTOR);
            (now + valid_for, hosts)
        });
        Arc::clone(hosts)
    }
}
