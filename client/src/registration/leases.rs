//! The leases of a process, and the routes that it reports to a registry that lost its data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use trimtab_proto::v1 as wire;

use crate::error::Error;

/// The maximum number of leases on one keepalive stream.
const LEASES_MAX: usize = 10_000;

/// Bounds of the keepalive interval that the registry sets.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_secs(200);

/// The leases of a process.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    leases: Mutex<BTreeMap<Key, Arc<Lease>>>,
    /// Notified when a lease is added, removed or granted.
    pub(super) changed: Notify,
    /// The cluster that granted the leases; 0: not known yet.
    cluster: AtomicU64,
    /// Whether the replicas accept clients without TLS, although they have TLS.
    pub(crate) allow_plaintext: Arc<AtomicBool>,
    /// The expiry of a served certificate that is due for renewal, in seconds since 1970; 0: none.
    pub(super) served_certificate_expires_at: AtomicU64,
    /// The newest route of each service, by its name.
    known_routes: Mutex<BTreeMap<String, KnownRoute>>,
    /// The last error while no replica answers keepalives.
    pub(super) unavailable: watch::Sender<Option<String>>,
}

/// The newest route of a service that a registry sent.
#[derive(Debug, Clone)]
struct KnownRoute {
    route: wire::KnownRoute,
    received: Instant,
    /// The cluster that the route was reported to; 0: none.
    reported_to: u64,
}

/// Identifies an instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) service: String,
    pub(crate) instance_id: String,
}

/// The lease of one instance.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) key: Key,
    grant: Mutex<Grant>,
    /// Notified when the registry no longer has the lease.
    pub(crate) lost: Notify,
    /// Whether the registry asked the instance to shut down.
    pub(crate) shutdown_requested: watch::Sender<bool>,
    /// Whether an operator has drained the instance.
    pub(crate) drained: watch::Sender<bool>,
}

#[derive(Debug, Default)]
pub(super) struct Grant {
    /// The number of the lease; 0: no lease.
    pub(super) number: u64,
    /// The number of the first lease from this cluster; 0: no lease yet.
    first: u64,
    /// The time between two keepalives.
    pub(super) interval: Duration,
    /// When the next keepalive is due. `None` means at once.
    pub(super) next_keepalive: Option<Instant>,
}

// === impl Leases ===

impl Leases {
    /// Adds a lease.
    ///
    /// # Errors
    /// [`Error::Invalid`]: this process has registered the instance already, or has the maximum
    /// number of registrations.
    pub(crate) fn add(&self, lease: &Arc<Lease>) -> Result<(), Error> {
        let mut leases = self.lock();
        if leases.contains_key(&lease.key) {
            let Key {
                service,
                instance_id,
            } = &lease.key;
            return Err(Error::Invalid(
                format!(
                    "instance {instance_id:?} of {service:?} is registered by this process already"
                )
                .into(),
            ));
        }
        if leases.len() >= LEASES_MAX {
            return Err(Error::Invalid(format!(
                "this client has {LEASES_MAX} registrations, which is the maximum; use a second \
                 client"
            ).into()));
        }

        leases.insert(lease.key.clone(), Arc::clone(lease));
        drop(leases);
        self.changed.notify_one();
        Ok(())
    }

    /// The number of this client's instances of a service.
    pub(crate) fn count(&self, service: &str) -> usize {
        self.lock()
            .keys()
            .filter(|key| key.service == service)
            .count()
    }

    /// Removes a lease, but not a newer lease with the same key.
    pub(crate) fn remove(&self, lease: &Arc<Lease>) {
        let mut leases = self.lock();
        let current = leases.get(&lease.key);
        if current.is_some_and(|current| Arc::ptr_eq(current, lease)) {
            leases.remove(&lease.key);
        }
        drop(leases);
        self.changed.notify_one();
    }

    /// Sets the end of the served certificate, and sends it with the keepalives at once.
    pub(crate) fn set_served_certificate_expires_at(&self, expires_at: u64) {
        self.served_certificate_expires_at
            .store(expires_at, Ordering::Relaxed);
        for lease in self.lock().values() {
            lease.grant().next_keepalive = None;
        }
        self.changed.notify_one();
    }

    /// The cluster that grants the leases; 0: not known yet.
    pub(crate) fn cluster(&self) -> u64 {
        self.cluster.load(Ordering::Acquire)
    }

    pub(super) fn set_cluster(&self, cluster: u64) {
        self.cluster.store(cluster, Ordering::Release);
    }

    /// Changes to another cluster. All leases count as lost, so the instances register again there.
    pub(super) fn switch_cluster(&self, cluster: u64) {
        tracing::warn!(
            known = format!("{:016x}", self.cluster()),
            now = format!("{cluster:016x}"),
            "the known cluster is gone, registering in the cluster that answers instead"
        );

        self.set_cluster(cluster);
        for lease in self.lock().values() {
            let number = {
                let mut grant = lease.grant();
                grant.first = 0;
                grant.number
            };
            lease.mark_lost(number);
        }
    }

    /// Sets the instances that an operator has drained, and logs each change.
    pub(super) fn set_drained(&self, drained: &[wire::LeaseRef]) {
        let drained: BTreeSet<_> = drained
            .iter()
            .map(|lease| (&lease.service, &lease.instance_id))
            .collect();
        let leases: Vec<_> = self.lock().values().cloned().collect();

        for lease in leases {
            let service = &lease.key.service;
            let id = &lease.key.instance_id;
            let is_drained = drained.contains(&(service, id));
            if *lease.drained.borrow() == is_drained {
                continue;
            }
            lease.drained.send_replace(is_drained);

            // Both messages are warnings, so that a log that shows a drain also shows its end.
            if is_drained {
                tracing::warn!(
                    "an operator has drained instance {id} of {service}: it gets no new calls. \
                     To end that: trimtab instance undrain {service} {id}"
                );
            } else {
                tracing::warn!("instance {id} of {service} is no longer drained");
            }
        }
    }

    /// The newest known route of a service, in the form that an instance reports.
    pub(super) fn known_route(&self, service: &str) -> Option<wire::KnownRoute> {
        let known = self.known_routes().get(service)?.clone();
        Some(wire::KnownRoute {
            age: known.received.elapsed().try_into().ok(),
            ..known.route
        })
    }

    /// Records that an instance has reported the known route to this cluster. The route is kept
    /// until the cluster sends a newer route, because the cluster may lose its data before that.
    pub(super) fn route_reported(&self, service: &str, cluster: u64) {
        if let Some(known) = self.known_routes().get_mut(service) {
            known.reported_to = cluster;
        }
    }

    /// Stores a route. If the registry was restored from a backup, its route can be older than the
    /// known route. Then the instances of the service register again, and report the known route.
    pub(super) fn route_received(&self, route: wire::KnownRoute, restored_from: u64) {
        let mut known_routes = self.known_routes();
        let service = route.service.clone();

        // In a cluster that started empty, a dark instance may have registered first, and so have
        // got all calls. A report of the known route corrects that. So such a first route must not
        // replace a route of an unrelated cluster that has not been reported yet.
        let awaits_report = known_routes.get(&service).is_some_and(|known| {
            let source = known.route.cluster_id;
            let is_unrelated = source != route.cluster_id && source != restored_from;
            is_unrelated && known.reported_to != route.cluster_id
        });
        if awaits_report && route.first_registration.is_some() {
            return;
        }

        // The received route is outdated if the backup was made before the known route.
        let is_outdated = known_routes.get(&service).is_some_and(|known| {
            known.route.cluster_id == restored_from
                && known.route.revision > route.revision
                && known.reported_to != self.cluster()
        });
        if !is_outdated {
            let known = KnownRoute {
                route,
                received: Instant::now(),
                reported_to: 0,
            };
            known_routes.insert(service, known);
            return;
        }
        drop(known_routes);

        // An instance that loses its lease registers again, and that request has the known route.
        for lease in self.lock().values() {
            if lease.key.service == service {
                let number = lease.grant().number;
                lease.mark_lost(number);
            }
        }
    }

    fn known_routes(&self) -> MutexGuard<'_, BTreeMap<String, KnownRoute>> {
        self.known_routes.lock()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, Arc<Lease>>> {
        self.leases.lock()
    }

    /// The last error while no replica answers keepalives.
    pub(crate) fn unavailable(&self) -> watch::Receiver<Option<String>> {
        self.unavailable.subscribe()
    }
}

// === impl Lease ===

impl Lease {
    pub(crate) fn new(key: Key) -> Self {
        Self {
            key,
            grant: Mutex::default(),
            lost: Notify::new(),
            shutdown_requested: watch::Sender::new(false),
            drained: watch::Sender::new(false),
        }
    }

    /// The lease in the form that the protocol uses; `None` if there is no lease.
    pub(crate) fn reference(&self) -> Option<wire::LeaseRef> {
        let number = self.grant().number;
        (number != 0).then(|| wire::LeaseRef {
            service: self.key.service.clone(),
            instance_id: self.key.instance_id.clone(),
            lease: number,
        })
    }

    /// The number of the first lease from this cluster; 0: no lease yet.
    pub(super) fn first(&self) -> u64 {
        self.grant().first
    }

    /// Stores a lease that the registry granted. Its keepalives start now.
    pub(super) fn granted(&self, number: u64, interval: Duration) {
        let mut grant = self.grant();
        let first = if grant.first == 0 {
            number
        } else {
            grant.first
        };
        *grant = Grant {
            number,
            first,
            interval: interval.clamp(INTERVAL_MIN, INTERVAL_MAX),
            next_keepalive: None,
        };
    }

    /// Records that the registry does not have the lease with this number, so that the instance
    /// registers again. Does nothing if the instance has a newer lease already.
    pub(super) fn mark_lost(&self, number: u64) {
        let mut grant = self.grant();
        if number != 0 && grant.number == number {
            grant.number = 0;
            self.lost.notify_one();
        }
    }

    pub(super) fn grant(&self) -> MutexGuard<'_, Grant> {
        self.grant.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_route_of_a_new_cluster_does_not_replace_a_route_that_is_not_reported_yet() {
        let leases = Leases::default();
        let receive_first_route_of = |cluster_id| {
            let route = wire::KnownRoute {
                service: "catalog".to_owned(),
                cluster_id,
                first_registration: Some(std::time::UNIX_EPOCH.into()),
                ..wire::KnownRoute::default()
            };
            leases.set_cluster(cluster_id);
            leases.route_received(route, 0);
            leases.known_route("catalog").unwrap().cluster_id
        };
        assert_eq!(receive_first_route_of(1), 1);
        assert_eq!(receive_first_route_of(2), 1);
        leases.route_reported("catalog", 2);
        assert_eq!(receive_first_route_of(2), 2);
    }
}
