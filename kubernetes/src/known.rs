//! The routes that the sync returns to a registry that lost its data.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use trimtab_proto::v1::KnownService;

/// A standby reports nothing. After this time, the route of the new cluster counts. Otherwise a
/// takeover could restore an old route after `trimtab forget`.
const REPORT_WITHIN: Duration = Duration::from_secs(600);

/// What the registry has said about each service.
#[derive(Debug, Default)]
pub(crate) struct Known {
    services: HashMap<String, Service>,
}

#[derive(Debug)]
struct Service {
    newest: Stored,
    /// From the cluster before that of `newest`, until it is reported. A new cluster can send a
    /// route first: one from its backup, or a guess. With the time when it did.
    unreported: Option<(Stored, Instant)>,
}

#[derive(Debug)]
struct Stored {
    message: KnownService,
    cluster: u64,
    received: Instant,
    reported_to: Option<u64>,
}

impl Known {
    pub(crate) fn store(&mut self, message: KnownService, now: Instant) {
        let Some(route) = &message.route else { return };
        let (name, cluster) = (route.service.clone(), route.cluster_id);
        tracing::debug!(service = %name, revision = route.revision, "stored the route");
        let unreported = match self.services.remove(&name) {
            Some(old) if old.newest.cluster == cluster => old.unreported,
            Some(old) if old.newest.reported_to != Some(cluster) => Some((old.newest, now)),
            _ => None,
        };
        let newest = Stored {
            message,
            cluster,
            received: now,
            reported_to: None,
        };
        self.services.insert(name, Service { newest, unreported });
    }

    /// What `cluster` must learn from an earlier cluster.
    pub(crate) fn report(&self, service: &str, cluster: u64, now: Instant) -> Option<KnownService> {
        let service = self.services.get(service)?;
        let stored = match &service.unreported {
            _ if service.newest.cluster != cluster => &service.newest,
            Some((stored, replaced)) if now - *replaced < REPORT_WITHIN => stored,
            _ => return None,
        };
        let mut message = stored.message.clone();
        message.route.as_mut()?.told_ago = (now - stored.received).try_into().ok();
        Some(message)
    }

    /// Records that `cluster` has accepted the report. It stays stored until that cluster sends its
    /// own route, because the cluster may lose its data before that.
    pub(crate) fn reported(&mut self, service: &str, cluster: u64) {
        if let Some(service) = self.services.get_mut(service) {
            service.newest.reported_to = Some(cluster);
            service.unreported = None;
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use trimtab_proto::v1::KnownRoute;

    use super::*;

    pub(crate) fn route_of(cluster_id: u64, revision: u64) -> KnownService {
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

    /// The cluster and the revision of the route that `cluster` gets.
    fn reported_to(known: &Known, cluster: u64) -> Option<(u64, u64)> {
        let route = known.report("catalog", cluster, Instant::now())?.route?;
        Some((route.cluster_id, route.revision))
    }

    #[test]
    fn only_another_cluster_gets_the_newest_route_with_its_age() {
        let (mut known, now) = (Known::default(), Instant::now());
        known.store(route_of(1, 5), now);
        known.store(route_of(1, 7), now);
        assert_eq!(reported_to(&known, 1), None);
        let later = now + Duration::from_secs(90);
        let route = known.report("catalog", 2, later).unwrap().route.unwrap();
        assert_eq!((route.revision, route.told_ago.unwrap().seconds), (7, 90));
    }

    #[test]
    fn route_of_a_backup_does_not_replace_a_route_that_is_not_reported_yet() {
        let (mut known, now) = (Known::default(), Instant::now());
        known.store(route_of(1, 7), now);
        known.store(route_of(2, 3), now);
        known.store(route_of(2, 4), now);
        assert_eq!(reported_to(&known, 2), Some((1, 7)));
        assert_eq!(known.report("catalog", 2, now + REPORT_WITHIN), None);
        known.reported("catalog", 2);
        assert_eq!(reported_to(&known, 2), None);
    }

    #[test]
    fn reported_route_stays_until_the_new_cluster_sends_its_own() {
        let (mut known, now) = (Known::default(), Instant::now());
        known.store(route_of(1, 7), now);
        known.reported("catalog", 2);
        assert_eq!(reported_to(&known, 3), Some((1, 7)));
        known.store(route_of(2, 1), now);
        assert_eq!(reported_to(&known, 2), None);
        assert_eq!(reported_to(&known, 3), Some((2, 1)));
    }
}
