//! Caches routes so that the sync controller can restore them if the registry loses its data.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use trimtab_proto::v1::KnownService;

/// How long cached routes are offered to a new registry cluster, measured from first contact.
/// Without this limit, a standby controller could restore a route days later, even after
/// `trimtab forget`.
const REPORT_WINDOW: Duration = Duration::from_secs(600);

/// The last known route for each service.
#[derive(Debug, Default)]
pub(crate) struct RouteCache {
    /// The cluster that the controller last connected to.
    cluster: Option<Cluster>,
    /// Routes from the current cluster, by service.
    current_routes: HashMap<String, CachedRoute>,
    /// Routes from earlier clusters that haven't been reported to the current cluster yet.
    ///
    /// They're kept apart from `current_routes` so that they aren't overwritten when the current
    /// cluster sends a route that it guessed or restored from a backup.
    unreported_routes: HashMap<String, CachedRoute>,
}

#[derive(Debug, Clone, Copy)]
struct Cluster {
    id: u64,
    first_seen_at: Instant,
}

#[derive(Debug)]
struct CachedRoute {
    message: KnownService,
    received_at: Instant,
}

impl RouteCache {
    /// Records the connected cluster's ID. If it changed, the cached routes become due for
    /// reporting.
    pub(crate) fn set_cluster(&mut self, id: u64, now: Instant) {
        if !self.is_reporting(now) {
            self.unreported_routes.clear();
        }
        if self.cluster.is_none_or(|cluster| cluster.id != id) {
            self.unreported_routes.extend(self.current_routes.drain());
            self.cluster = Some(Cluster {
                id,
                first_seen_at: now,
            });
        }
    }

    pub(crate) fn store(&mut self, message: KnownService, received_at: Instant) {
        let Some(route) = &message.route else { return };
        let service = route.service.clone();
        tracing::debug!(%service, revision = route.revision, "stored the route");
        self.set_cluster(route.cluster_id, received_at);
        self.current_routes.insert(
            service,
            CachedRoute {
                message,
                received_at,
            },
        );
    }

    /// Returns the service's route from a lost cluster, if it still needs to be reported.
    pub(crate) fn route_to_report(&self, service: &str, now: Instant) -> Option<KnownService> {
        if !self.is_reporting(now) {
            return None;
        }

        let cached = self.unreported_routes.get(service)?;
        let mut message = cached.message.clone();
        message.route.as_mut()?.age = (now - cached.received_at).try_into().ok();
        Some(message)
    }

    /// Records that the current cluster accepted the reported route.
    ///
    /// The registry could lose its data again, so the route stays cached until the cluster sends a
    /// replacement.
    pub(crate) fn mark_reported(&mut self, service: &str) {
        if let Some((service, cached)) = self.unreported_routes.remove_entry(service) {
            self.current_routes.entry(service).or_insert(cached);
        }
    }

    fn is_reporting(&self, now: Instant) -> bool {
        self.cluster
            .is_some_and(|cluster| now - cluster.first_seen_at < REPORT_WINDOW)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use trimtab_proto::v1::KnownRoute;

    use super::*;

    pub(crate) fn known_service(cluster_id: u64, revision: u64) -> KnownService {
        KnownService {
            route: Some(KnownRoute {
                service: "catalog".to_owned(),
                cluster_id,
                revision,
                ..KnownRoute::default()
            }),
            ..KnownService::default()
        }
    }

    /// Returns the cluster ID and revision of the route reported to `cluster`.
    fn report_to(cache: &mut RouteCache, cluster: u64, now: Instant) -> Option<(u64, u64)> {
        cache.set_cluster(cluster, now);
        let route = cache.route_to_report("catalog", now)?.route?;
        Some((route.cluster_id, route.revision))
    }

    #[test]
    fn latest_route_is_reported_only_to_a_new_cluster() {
        let (mut cache, now) = (RouteCache::default(), Instant::now());
        cache.store(known_service(1, 5), now);
        cache.store(known_service(1, 7), now);
        assert_eq!(report_to(&mut cache, 1, now), None);
        let later = now + Duration::from_secs(900);
        cache.set_cluster(2, later);
        let route = cache
            .route_to_report("catalog", later)
            .unwrap()
            .route
            .unwrap();
        assert_eq!((route.revision, route.age.unwrap().seconds), (7, 900));
    }

    #[test]
    fn restored_route_does_not_overwrite_unreported_route() {
        let (mut cache, now) = (RouteCache::default(), Instant::now());
        cache.store(known_service(1, 7), now);
        cache.store(known_service(2, 3), now);
        assert_eq!(report_to(&mut cache, 2, now), Some((1, 7)));
        cache.mark_reported("catalog");
        assert_eq!(report_to(&mut cache, 2, now), None);
        assert_eq!(report_to(&mut cache, 3, now), Some((2, 3)));
    }

    #[test]
    fn reported_route_stays_until_the_new_cluster_sends_its_own() {
        let (mut cache, now) = (RouteCache::default(), Instant::now());
        cache.store(known_service(1, 7), now);
        assert_eq!(report_to(&mut cache, 2, now), Some((1, 7)));
        cache.mark_reported("catalog");
        assert_eq!(report_to(&mut cache, 3, now), Some((1, 7)));
    }

    #[test]
    fn route_of_a_lost_cluster_is_dropped_after_ten_minutes() {
        let (mut cache, now) = (RouteCache::default(), Instant::now());
        cache.store(known_service(1, 7), now);
        cache.set_cluster(2, now);
        assert_eq!(cache.route_to_report("catalog", now + REPORT_WINDOW), None);
        assert_eq!(report_to(&mut cache, 3, now + REPORT_WINDOW), None);
    }
}
