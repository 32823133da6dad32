//! Caches xDS snapshots so that similar clients can share them.
//!
//! Points in time are `Duration`s since the replica started.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use dashmap::DashMap;
use parking_lot::Mutex;
use trimtab_registry::name::ServiceName;
use trimtab_registry::view::ServiceView;

use crate::adapters::xds::host_resolver::{HostResolver, Resolution};
use crate::adapters::xds::node_info::ClientInfo;
use crate::adapters::xds::slow_start::SlowStart;
use crate::adapters::xds::snapshot::{Audience, Preferences, ServiceSnapshot};
use crate::adapters::xds::user_agent::Feature;
use crate::callers::views::encoded_view::Published;

/// Placeholder for any zone in which the service has no instances. It can't collide with a real
/// zone name.
const OTHER_ZONE: &str = "*";

/// Weak references to the snapshots that streams are currently using.
#[derive(Debug, Default)]
pub(super) struct SnapshotCache {
    /// The latest snapshot for each combination of service, audience and preferred zone.
    cache: DashMap<CacheKey, CachedSnapshot>,
    services: DashMap<ServiceName, Weak<Mutex<TrackedService>>>,
    pub(super) hosts: HostResolver,
}

#[derive(Debug, Eq, Hash, PartialEq)]
struct CacheKey {
    service: ServiceName,
    audience: Audience,
    preferred_zone: Option<String>,
}

/// State shared by all of a service's snapshots, kept for as long as any stream watches the
/// service.
#[derive(Debug, Default)]
pub(super) struct TrackedService {
    slow_start: SlowStart,
    /// The zones in which the service has instances.
    zones: BTreeSet<String>,
    /// The revision at which `zones` was computed.
    zones_revision: u64,
}

/// A snapshot, plus the inputs needed to tell whether it's stale.
#[derive(Debug, Default)]
struct CachedSnapshot {
    snapshot: Weak<ServiceSnapshot>,
    /// The round of hostname lookups that supplied the snapshot's addresses, or `None` if the
    /// snapshot uses no hostnames.
    round: Option<u64>,
    /// When the next slow-start step invalidates the snapshot.
    expires_at: Option<Duration>,
    has_alarm: bool,
}

#[derive(Debug)]
pub(super) enum CacheLookup {
    Ready {
        /// `None` if the service is not registered.
        snapshot: Option<Arc<ServiceSnapshot>>,
        /// Whether the snapshot depends on hostnames, whose addresses may change.
        has_hostnames: bool,
        /// When to repeat the lookup even if the view hasn't changed.
        expires_at: Option<Duration>,
    },
    /// Some hostnames are still being resolved.
    Pending,
}

impl SnapshotCache {
    /// Returns the service's shared state, which a stream holds while watching the service.
    pub(super) fn track(&self, service: &ServiceName) -> Arc<Mutex<TrackedService>> {
        let mut entry = self.services.entry(service.clone()).or_default();
        let tracked = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&tracked);
        tracked
    }

    /// Removes the service's entry if no stream is watching it.
    pub(super) fn untrack(&self, service: &ServiceName) {
        self.services
            .remove_if(service, |_, tracked| tracked.strong_count() == 0);
    }

    /// Returns the client's snapshot of a view, building it if necessary.
    ///
    /// Clients with the same audience and zone share a snapshot. `has_alarm` must be `false` unless
    /// the client is Envoy.
    pub(super) fn look_up(
        &self,
        now: Duration,
        published: &Published,
        tracked: &Mutex<TrackedService>,
        client: &ClientInfo,
        has_alarm: bool,
    ) -> CacheLookup {
        let Some(view) = published.present().map(|present| &present.view) else {
            *tracked.lock() = TrackedService::default();
            return CacheLookup::Ready {
                snapshot: None,
                has_hostnames: false,
                expires_at: None,
            };
        };

        let audience = Audience {
            has_certificate: client.certificates.is_some(),
            is_envoy: client.is_envoy(),
            has_group_names: client.edge.has_group_names,
            has_ring_hash: client.user_agent.supports(Feature::RingHash),
        };

        let (zone, expires_at) = {
            let mut tracked = tracked.lock();
            tracked.slow_start.track(view, now);
            let zone = tracked.preferred_zone(view, &client.zone);
            (zone, tracked.slow_start.next_step(view, now))
        };

        // The entry stays locked until the function returns, so other streams wait instead of
        // building the same snapshot.
        let key = CacheKey {
            service: view.service.clone(),
            audience,
            preferred_zone: zone.map(str::to_owned),
        };
        let mut entry = self.cache.entry(key).or_default();
        let round = self.hosts.round(&view.service);
        let is_stale = entry.round.is_some_and(|built_in| built_in != round)
            || entry.expires_at != expires_at
            || entry.has_alarm != has_alarm;
        if let Some(snapshot) = entry.snapshot.upgrade()
            && snapshot.revision == view.revision.0
            && !is_stale
        {
            return CacheLookup::Ready {
                snapshot: Some(snapshot),
                has_hostnames: entry.round.is_some(),
                expires_at,
            };
        }

        let has_hostnames = Cell::new(false);
        let is_complete = Cell::new(true);
        let steps = tracked.lock().slow_start.steps_at(view, now);
        let preferences = Preferences {
            zone,
            steps,
            has_alarm,
        };
        let snapshot = ServiceSnapshot::new(view, audience, &preferences, |address| {
            let found = self.hosts.resolve(&view.service, address);
            let is_name = address.socket_addr().is_none();
            has_hostnames.set(has_hostnames.get() || is_name);
            match found {
                Resolution::Address(at) => Some(at),
                Resolution::NotFound => None,
                Resolution::Pending => {
                    is_complete.set(false);
                    None
                }
            }
        });

        if has_hostnames.get() {
            self.hosts.drop_unused(view);
        }
        if !is_complete.get() {
            return CacheLookup::Pending;
        }

        let snapshot = Arc::new(snapshot);
        *entry = CachedSnapshot {
            snapshot: Arc::downgrade(&snapshot),
            round: has_hostnames.get().then_some(round),
            expires_at,
            has_alarm,
        };
        CacheLookup::Ready {
            snapshot: Some(snapshot),
            has_hostnames: has_hostnames.get(),
            expires_at,
        }
    }

    /// Drops snapshots that no stream uses.
    pub(super) fn evict_unused(&self) {
        self.cache
            .retain(|_, cached| cached.snapshot.strong_count() > 0);
        self.services
            .retain(|_, tracked| tracked.strong_count() > 0);
    }
}

impl TrackedService {
    /// Returns the zone to prefer for a client, or `None` if zone preference doesn't apply.
    ///
    /// Zones without instances all map to [`OTHER_ZONE`]. Each distinct zone needs its own
    /// snapshot, so clients could otherwise create unlimited snapshots by reporting made-up zones.
    fn preferred_zone<'a>(&mut self, view: &ServiceView, client_zone: &'a str) -> Option<&'a str> {
        if client_zone.is_empty() || !view.effective_route().policy.prefer_zone {
            return None;
        }

        if self.zones_revision != view.revision.0 {
            let zones: BTreeSet<&str> = view
                .instances
                .iter()
                .map(|instance| instance.zone().as_str())
                .collect();
            self.zones = zones.into_iter().map(str::to_owned).collect();
            self.zones_revision = view.revision.0;
        }

        if self.zones.contains(client_zone) {
            Some(client_zone)
        } else {
            Some(OTHER_ZONE)
        }
    }
}
