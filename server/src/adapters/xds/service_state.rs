//! Per-service state for an xDS stream: what has been sent, and which clusters may still be in use.
//!
//! Points in time are `Duration`s since the replica started.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use trimtab_registry::limits::GROUPS_MAX;

use super::resources::{self, ClusterPolicy, Resource};
use crate::adapters::xds::routing::Routing;
use crate::adapters::xds::snapshot::ServiceSnapshot;
use crate::adapters::xds::subscription::TypeSubscription;

/// How long to keep the last known endpoints after the registry reports none, in case the registry
/// is wrong. The client crate does the same.
pub(super) const OUTAGE_DELAY: Duration = Duration::from_secs(60);

/// Maximum time to delay the ack for a change that removes a cluster's last instance.
///
/// The delay lets requests already assigned to the cluster finish. A gRPC client stays subscribed
/// to the cluster until it has sent those requests or, in some languages, until they complete.
pub(super) const DRAIN_TIME: Duration = Duration::from_secs(5);

/// Maximum number of removed or emptied clusters to retain per service. A limit is needed because
/// groups can be created and removed at any rate.
const RETAINED_MAX: usize = 2 * GROUPS_MAX;

/// Estimated memory used by a retained cluster, excluding its endpoints.
const RETAINED_BYTES: usize = 256;

/// A snapshot's routing, without the endpoints.
///
/// A stream may hold on to an old route for a long time, and keeping the whole snapshot could pin
/// megabytes.
#[derive(Clone, Debug)]
pub(super) struct Route {
    pub(super) routing: Arc<Routing>,
    /// The latest revision with the same routing.
    pub(super) revision: u64,
}

impl Route {
    pub(super) fn from_snapshot(snapshot: &ServiceSnapshot) -> Route {
        Route {
            routing: Arc::clone(&snapshot.routing),
            revision: snapshot.revision,
        }
    }

    fn routes_to(&self, cluster: &str) -> bool {
        self.routing.clusters().contains(cluster)
    }
}

/// A cluster that has lost its endpoints, but that the client may still route to.
#[derive(Debug)]
pub(super) struct RetainedCluster {
    /// The last known endpoints, or `None` if the client received the cluster on a previous stream.
    pub(super) resource: Option<Arc<Resource>>,
    policy: ClusterPolicy,
    /// When to stop waiting for requests that were already assigned to the cluster.
    drains_until: Option<Duration>,
}

/// An update that is held back for [`OUTAGE_DELAY`] because it would leave no usable endpoints.
#[derive(Debug)]
struct PendingOutage {
    /// When the outage was first observed.
    since: Duration,
    /// The latest snapshot, or `None` if the service isn't registered.
    snapshot: Option<Arc<ServiceSnapshot>>,
}

/// Changes that the stream hasn't processed yet.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Whether any snapshot was applied.
    pub(super) any: bool,
    /// Whether clusters were added to or removed from the snapshot or its route.
    pub(super) clusters: bool,
    /// The clusters whose policy has changed.
    pub(super) replaced: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(super) struct ServiceState {
    /// Whether the service's initial state has been loaded.
    pub(super) is_loaded: bool,
    /// The most recently applied snapshot, or `None` if the service doesn't exist.
    pub(super) snapshot: Option<Arc<ServiceSnapshot>>,
    pub(super) changes: Changes,
    pending_outage: Option<PendingOutage>,
    /// Clusters that the client may still be using through an older route.
    pub(super) retained: BTreeMap<String, RetainedCluster>,
    /// The newest route that is safe to send, given the clusters that the client has.
    pub(super) sendable: Option<Route>,
    pub(super) last_sent: Option<Route>,
    pub(super) acked: Option<Route>,
    /// Whether the client has acknowledged a route on this stream.
    pub(super) has_acked_route: bool,
    /// Whether the client is a caller of this service. Acks are only reported for callers.
    pub(super) is_caller: bool,
    /// The highest revision reported as acknowledged.
    pub(super) reported_revision: u64,
}

impl ServiceState {
    /// Applies a new snapshot, or defers it if it would cause an outage. `None` means that the
    /// service isn't registered.
    pub(super) fn update(&mut self, now: Duration, snapshot: Option<Arc<ServiceSnapshot>>) {
        // A service without weights has no route to send, so treat it as unregistered.
        let snapshot = snapshot.filter(|snapshot| !snapshot.routing.weights.is_empty());
        self.is_loaded = true;

        let is_callable = |snapshot: &Option<Arc<ServiceSnapshot>>| {
            snapshot
                .as_ref()
                .is_some_and(|snapshot| snapshot.is_callable)
        };
        let must_apply_now = self.has_reused_address(snapshot.as_deref())
            || self.forbids_usable_group(snapshot.as_deref())
            || self.changes_rules(snapshot.as_deref());

        // Defer an update that removes the last usable endpoint, because the registry may be wrong.
        // However, apply the update immediately if the old endpoints are unsafe to keep using.
        if is_callable(&snapshot) || !is_callable(&self.snapshot) || must_apply_now {
            self.pending_outage = None;
            self.apply(now, snapshot);
        } else {
            let since = self
                .pending_outage
                .take()
                .map_or(now, |outage| outage.since);
            self.pending_outage = Some(PendingOutage { since, snapshot });
        }
    }

    /// Returns whether an address in the current snapshot may have been taken over by another
    /// process.
    fn has_reused_address(&self, snapshot: Option<&ServiceSnapshot>) -> bool {
        let current_revision = self
            .snapshot
            .as_ref()
            .map_or(0, |snapshot| snapshot.revision);
        snapshot.is_some_and(|snapshot| snapshot.address_reuse > current_revision)
    }

    /// Returns whether `snapshot` forbids a group that the client may currently be using.
    ///
    /// Such an update is never deferred. The registry can be wrong about an outage, but forbidding
    /// a group is a deliberate decision.
    fn forbids_usable_group(&self, snapshot: Option<&ServiceSnapshot>) -> bool {
        let (Some(current), Some(next)) = (&self.snapshot, snapshot) else {
            return false;
        };
        next.forbidden
            .iter()
            .any(|group| current.usable.contains(group))
    }

    /// Returns whether `snapshot` changes the rules.
    ///
    /// Rule changes can't be deferred, because a rule may target the only usable group.
    fn changes_rules(&self, snapshot: Option<&ServiceSnapshot>) -> bool {
        let (Some(current), Some(next)) = (&self.snapshot, snapshot) else {
            return false;
        };
        current.rules != next.rules
    }

    /// Processes expired drain and outage timers. Returns whether anything changed.
    pub(super) fn expire(&mut self, now: Duration) -> bool {
        let mut has_changed = false;
        for retained in self.retained.values_mut() {
            has_changed |= retained
                .drains_until
                .take_if(|until| now >= *until)
                .is_some();
        }

        let is_over = |outage: &mut PendingOutage| now >= outage.since + OUTAGE_DELAY;
        if let Some(outage) = self.pending_outage.take_if(is_over) {
            self.apply(now, outage.snapshot);
            has_changed = true;
        }
        has_changed
    }

    /// Returns when the next drain or outage timer expires.
    pub(super) fn next_expiry(&self) -> Option<Duration> {
        let pending_outage = self
            .pending_outage
            .iter()
            .map(|outage| outage.since + OUTAGE_DELAY);
        let drains = self
            .retained
            .values()
            .filter_map(|retained| retained.drains_until);
        pending_outage.chain(drains).min()
    }

    /// Estimates the memory used by retained clusters. If an endpoint list is shared, each owner is
    /// charged an equal part of its size.
    pub(super) fn retained_bytes(&self) -> usize {
        let resources = self
            .retained
            .values()
            .filter_map(|retained| retained.resource.as_ref());
        resources
            .map(|resource| {
                RETAINED_BYTES + resource.body.value.len() / Arc::strong_count(resource)
            })
            .sum()
    }

    /// Returns whether the current snapshot's route references `cluster`.
    pub(super) fn routes_to(&self, cluster: &str) -> bool {
        self.snapshot
            .as_ref()
            .is_some_and(|snapshot| snapshot.routes_to(cluster))
    }

    /// Returns a cluster's policy. Retained clusters keep their last known policy.
    pub(super) fn policy(&self, cluster: &str) -> ClusterPolicy {
        if let Some(retained) = self.retained.get(cluster) {
            return retained.policy;
        }

        let offered = self
            .snapshot
            .as_ref()
            .and_then(|snapshot| snapshot.clusters.get(cluster));
        offered.map(|offered| offered.policy).unwrap_or_default()
    }

    /// Retains a cluster that the client received on a previous stream.
    pub(super) fn retain_unknown(&mut self, cluster: &str) {
        self.retained
            .entry(cluster.to_owned())
            .or_insert(RetainedCluster {
                resource: None,
                policy: ClusterPolicy::default(),
                drains_until: None,
            });
    }

    /// Installs `snapshot` and records the resulting changes.
    fn apply(&mut self, now: Duration, snapshot: Option<Arc<ServiceSnapshot>>) {
        let has_reused_address = self.has_reused_address(snapshot.as_deref());
        let replaced: Vec<String> = snapshot
            .iter()
            .flat_map(|snapshot| &snapshot.clusters)
            .filter(|(name, next)| next.policy != self.policy(name))
            .map(|(name, _)| name.clone())
            .collect();

        let before = std::mem::replace(&mut self.snapshot, snapshot);
        self.changes.any = true;
        self.changes.clusters |= !have_same_clusters(before.as_deref(), self.snapshot.as_deref());

        self.retain_clusters(now, before.as_deref());
        let replaced = replaced
            .into_iter()
            .filter(|name| !self.retained.contains_key(name));
        self.changes.replaced.extend(replaced);

        // Clear the retained clusters' endpoints in two cases:
        // - An address was reused, so requests would reach the wrong process.
        // - The service was removed. Clients with `ignore_resource_deletion` would otherwise keep
        //   using its instances forever, even revoked instances.
        if has_reused_address || self.snapshot.is_none() {
            for (name, retained) in &mut self.retained {
                if let Some(resource) = &mut retained.resource {
                    *resource = Arc::new(resources::no_endpoints(name));
                }
            }
        }

        self.update_route_revisions();
    }

    /// Retains clusters that had endpoints in the previous snapshot but are unused in the current
    /// one.
    fn retain_clusters(&mut self, now: Duration, previous: Option<&ServiceSnapshot>) {
        // A cluster is in use if it has usable endpoints or the route refers to it. The second case
        // matters in a total outage, when the client must receive the routed clusters' empty
        // endpoint lists rather than retained ones.
        let snapshot = self.snapshot.as_ref();
        let is_in_use = |name: &String| {
            let is_callable = |snapshot: &ServiceSnapshot| {
                snapshot
                    .clusters
                    .get(name)
                    .is_some_and(|cluster| cluster.is_callable)
            };
            snapshot.is_some_and(|snapshot| is_callable(snapshot) || snapshot.routes_to(name))
        };
        self.retained.retain(|name, _| !is_in_use(name));

        let Some(previous) = previous else {
            return;
        };
        for (name, endpoints) in &previous.clusters {
            if endpoints.is_callable && !is_in_use(name) && self.retained.len() < RETAINED_MAX {
                let retained = RetainedCluster {
                    resource: Some(Arc::clone(&endpoints.resource)),
                    policy: endpoints.policy,
                    drains_until: Some(now + DRAIN_TIME),
                };
                self.retained.insert(name.clone(), retained);
            }
        }
    }

    /// Advances the last sent and last acknowledged routes to the snapshot's revision if their
    /// routing is unchanged, since the client has no new route to acknowledge.
    fn update_route_revisions(&mut self) {
        let Some(snapshot) = &self.snapshot else {
            return;
        };

        if let Some(last_sent) = &mut self.last_sent
            && last_sent.routing == snapshot.routing
        {
            last_sent.revision = snapshot.revision;
            if let Some(acked) = &mut self.acked
                && acked.routing == snapshot.routing
            {
                acked.revision = snapshot.revision;
            }
        }
    }

    /// Returns an intermediate route that announces new clusters before they receive traffic.
    ///
    /// The announcement routes traffic exactly as before, so it keeps the old revision. Returns
    /// `None` if there are no new clusters or the client's current route can't be determined.
    pub(super) fn announcement(
        &self,
        routes: &TypeSubscription,
        endpoints: &TypeSubscription,
    ) -> Option<Route> {
        let latest = self.snapshot.as_ref()?;
        let service = &latest.service;

        let (routing, revision) = match &self.last_sent {
            Some(sent) if routes.was_sent(service.as_str()) => {
                (sent.routing.announcing(&latest.routing)?, sent.revision)
            }
            // The client may have a route from a previous stream. Infer it from the client's
            // subscriptions, and use 0 for the unknown revision.
            _ => {
                let prefix = format!("{service}/");
                let names = endpoints.names.range::<String, _>(&prefix..);
                let clusters = names.take_while(|name| name.starts_with(&prefix)).collect();
                let assumed = latest.routing.restricted_to(&clusters)?;
                (assumed.announcing(&latest.routing)?, 0)
            }
        };

        let routing = Arc::new(routing);
        Some(Route { routing, revision })
    }

    /// Returns whether the client has acknowledged `route` and no other route is in flight.
    pub(super) fn uses(&self, route: &Route) -> bool {
        let (Some(last_sent), Some(acked)) = (&self.last_sent, &self.acked) else {
            return false;
        };
        last_sent.routing == route.routing && acked.routing == route.routing
    }

    /// Marks `route` as safe to send. Returns whether the routing changed.
    pub(super) fn set_sendable(&mut self, route: Option<Route>) -> bool {
        let before = std::mem::replace(&mut self.sendable, route);
        match (&before, &self.sendable) {
            (Some(before), Some(after)) => before.routing != after.routing,
            (before, after) => before.is_some() != after.is_some(),
        }
    }

    /// Drops retained clusters that the client neither routes to nor subscribes to. Returns whether
    /// any were dropped.
    pub(super) fn drop_unused(&mut self, is_subscribed: impl Fn(&String) -> bool) -> bool {
        let routes: Vec<&Route> = self
            .last_sent
            .iter()
            .chain(&self.acked)
            .chain(&self.sendable)
            .collect();
        let is_routed = |cluster: &String| routes.iter().any(|route| route.routes_to(cluster));
        // Until the client acknowledges a route on this stream, assume that it's still using one
        // from a previous stream. We don't know which clusters that route refers to.
        let has_older_route = |retained: &RetainedCluster| {
            !self.has_acked_route && (self.is_caller || retained.resource.is_none())
        };
        let may_call = |cluster: &String, retained: &RetainedCluster| {
            is_subscribed(cluster) || is_routed(cluster) || has_older_route(retained)
        };

        let count_before = self.retained.len();
        self.retained
            .retain(|cluster, retained| may_call(cluster, retained));
        self.retained.len() < count_before
    }

    /// Returns the newest revision that the client has fully applied, if any.
    ///
    /// That's the lowest revision among the acknowledged route and the endpoint lists that the
    /// client may still be using. If an accepted list hasn't changed, its entry in `endpoints` is
    /// first advanced to the snapshot's revision, since the client has nothing new to ack.
    pub(super) fn refresh_acked_revision(
        &self,
        clusters: &TypeSubscription,
        endpoints: &mut TypeSubscription,
    ) -> Option<u64> {
        let acked = self.acked.as_ref()?;
        let snapshot = self.snapshot.as_ref()?;

        // The client is only as up to date as the stalest endpoint list in its route.
        let mut revision = acked.revision;
        for name in acked.routing.clusters() {
            if let Some(latest) = snapshot.clusters.get(name) {
                endpoints.confirm(name, latest.resource.version, snapshot.revision);
            }
            if !clusters.has_accepted(name) {
                return None;
            }
            let sent = endpoints.accepted.get(name)?;
            revision = revision.min(sent.revision);
        }

        // A cluster that has left the route may still serve in-flight requests until the client
        // unsubscribes from it. Such clusters also hold back the ack, unless their drain time has
        // elapsed.
        let unrouted = snapshot.clusters.iter().filter(|(name, _)| {
            let retained = self.retained.get(*name);
            let is_drained = retained.is_some_and(|retained| retained.drains_until.is_none());
            clusters.names.contains(*name) && !acked.routes_to(name) && !is_drained
        });
        for (name, latest) in unrouted {
            endpoints.confirm(name, latest.resource.version, snapshot.revision);
            if let Some(sent) = endpoints.accepted.get(name) {
                revision = revision.min(sent.revision);
            }
        }

        // An update that leaves no usable endpoints is withheld for `OUTAGE_DELAY`, so the client
        // can't ack it. Count that update as acknowledged if the client is otherwise current, so
        // that draining instances don't have to wait out the delay.
        let pending_outage = self
            .pending_outage
            .as_ref()
            .and_then(|outage| outage.snapshot.as_ref());
        match pending_outage {
            Some(pending_outage) if revision == snapshot.revision => Some(pending_outage.revision),
            _ => Some(revision),
        }
    }
}

/// Returns whether two snapshots have the same cluster names, both in their endpoints and in their
/// routes.
fn have_same_clusters(before: Option<&ServiceSnapshot>, after: Option<&ServiceSnapshot>) -> bool {
    match (before, after) {
        (Some(before), Some(after)) => {
            before.clusters.keys().eq(after.clusters.keys())
                && before.routing.clusters() == after.routing.clusters()
        }
        (None, None) => true,
        (Some(_), None) | (None, Some(_)) => false,
    }
}
