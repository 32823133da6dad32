//! State of one service on one xDS stream: what was sent, and which clusters the client may still
//! call (pure).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use trimtab_registry::limits::GROUPS_MAX;

use super::resources::{self, ClusterPolicy, Resource};
use crate::adapters::xds::routing::Routing;
use crate::adapters::xds::snapshot::ServiceSnapshot;
use crate::adapters::xds::subscription::TypeSubscription;

/// How long to keep the last endpoints when the registry says that there are none. As in the client
/// crate, the registry may be wrong.
pub(super) const OUTAGE_DELAY: Duration = Duration::from_secs(60);

/// How long to wait for calls that already chose a cluster, before its last instance may leave.
/// gRPC subscribes to the cluster until these calls are sent or, in some languages, answered.
pub(super) const DRAIN_TIME: Duration = Duration::from_secs(5);

/// Maximum number of retained clusters of a service. A service can create and remove groups at any
/// rate.
const RETAINED_MAX: usize = 2 * GROUPS_MAX;

/// Memory of a retained cluster without its endpoints, in bytes.
const RETAINED_BYTES: usize = 256;

/// The routing of a snapshot, without its endpoints. A stream may keep an old route for a long
/// time, and the endpoints of a whole snapshot can take megabytes.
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

/// A cluster that has no endpoints any more but that the client may still call.
#[derive(Debug)]
pub(super) struct RetainedCluster {
    /// The last endpoints of the cluster. `None` if the client got the cluster on another stream.
    pub(super) resource: Option<Arc<Resource>>,
    policy: ClusterPolicy,
    /// Time until which to wait for calls that already chose the cluster.
    drains_until: Option<Duration>,
}

/// An update that leaves the service without callable endpoints, and waits for [`OUTAGE_DELAY`].
#[derive(Debug)]
struct PendingOutage {
    /// When the first such update came.
    since: Duration,
    /// The latest snapshot. `None` if the service is not registered.
    snapshot: Option<Arc<ServiceSnapshot>>,
}

/// Changes that were not handled yet.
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
    /// Whether the service was read at least once.
    pub(super) is_known: bool,
    /// The latest snapshot. `None` if the service does not exist.
    pub(super) snapshot: Option<Arc<ServiceSnapshot>>,
    pub(super) changes: Changes,
    pending_outage: Option<PendingOutage>,
    /// Clusters that the client may still call because of an older route.
    pub(super) retained: BTreeMap<String, RetainedCluster>,
    /// The newest route that may be sent: the client has its clusters.
    pub(super) sendable: Option<Route>,
    pub(super) last_sent: Option<Route>,
    pub(super) acked: Option<Route>,
    /// Whether the client acknowledged any route of this stream.
    pub(super) has_route: bool,
    /// Whether the client calls this service, so that its acks count.
    pub(super) is_called: bool,
    /// The highest revision that was reported as acknowledged by this client.
    pub(super) confirmed: u64,
}

impl ServiceState {
    /// Updates the service. `snapshot` is `None` if the service is not registered.
    pub(super) fn update(&mut self, now: Duration, snapshot: Option<Arc<ServiceSnapshot>>) {
        // Without weights there is no route to send, so the service is treated as not registered.
        let snapshot = snapshot.filter(|snapshot| !snapshot.routing.weights.is_empty());
        self.is_known = true;

        let is_callable = |snapshot: &Option<Arc<ServiceSnapshot>>| {
            snapshot
                .as_ref()
                .is_some_and(|snapshot| snapshot.is_callable)
        };
        let must_apply_now = self.has_reused_address(snapshot.as_deref())
            || self.forbids_usable_group(snapshot.as_deref())
            || self.changes_rules(snapshot.as_deref());

        // Only the loss of the last callable endpoint is delayed, because the registry may be wrong
        // about it. It is not delayed if the old endpoints must no longer be called.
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

    /// Whether another process registered the address of an instance since the current snapshot.
    /// Calls would reach that process.
    fn has_reused_address(&self, snapshot: Option<&ServiceSnapshot>) -> bool {
        let before = self
            .snapshot
            .as_ref()
            .map_or(0, |snapshot| snapshot.revision);
        snapshot.is_some_and(|snapshot| snapshot.address_reuse > before)
    }

    /// Whether an operator has forbidden a group that the client may call now. The registry cannot
    /// be wrong about that.
    fn forbids_usable_group(&self, snapshot: Option<&ServiceSnapshot>) -> bool {
        let both = self.snapshot.as_deref().zip(snapshot);
        both.is_some_and(|(current, next)| {
            next.forbidden
                .iter()
                .any(|group| current.usable.contains(group))
        })
    }

    /// Whether an operator has changed the rules. The group of a rule may be the only one that can
    /// be called.
    fn changes_rules(&self, snapshot: Option<&ServiceSnapshot>) -> bool {
        let both = self.snapshot.as_deref().zip(snapshot);
        both.is_some_and(|(current, next)| current.rules != next.rules)
    }

    /// Handles timeouts. Returns whether anything changed.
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

    /// The time of the next timeout.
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

    /// This stream's part of the memory of its retained clusters. Streams that keep the same
    /// endpoints share them.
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

    /// The policy of a cluster. A retained cluster keeps its last one.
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

    /// Adds a cluster that the client got on another stream.
    pub(super) fn retain_unknown(&mut self, cluster: &str) {
        self.retained
            .entry(cluster.to_owned())
            .or_insert(RetainedCluster {
                resource: None,
                policy: ClusterPolicy::default(),
                drains_until: None,
            });
    }

    /// Makes `snapshot` the current one, and records what must be sent because of that.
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

        // Retained clusters lose their endpoints in two cases. A reused address would lead calls to
        // another process. And a client with `ignore_resource_deletion` would call the instances of
        // a removed service for ever, even revoked ones.
        if has_reused_address || self.snapshot.is_none() {
            for (name, retained) in &mut self.retained {
                if let Some(resource) = &mut retained.resource {
                    *resource = Arc::new(resources::no_endpoints(name));
                }
            }
        }

        self.update_route_revisions();
    }

    /// Retains the callable clusters of the previous snapshot that the current one does not use.
    fn retain_clusters(&mut self, now: Duration, previous: Option<&ServiceSnapshot>) {
        // If no instance can be called, the newest route names empty clusters. They count as in use
        // too, so that the client gets their empty endpoints and not the retained ones.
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

    /// Gives the sent and the acknowledged route the newest revision, if their routing is current.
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

    /// The route to send before the newest one, to a client that needs new clusters announced. It
    /// routes calls as before, and so keeps the old revision. `None` if no cluster is new.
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
            // The client may have a route from another stream. That route is inferred from the
            // clusters that the client subscribes to. Its revision is unknown, and is given as 0.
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

    /// Whether the client has acknowledged this route, and no other one is on its way.
    pub(super) fn uses(&self, route: &Route) -> bool {
        [&self.last_sent, &self.acked].into_iter().all(|known| {
            known
                .as_ref()
                .is_some_and(|known| known.routing == route.routing)
        })
    }

    /// Allows a route to be sent. Returns whether it changed.
    pub(super) fn release_route(&mut self, route: Option<Route>) -> bool {
        let before = std::mem::replace(&mut self.sendable, route);
        match (&before, &self.sendable) {
            (Some(before), Some(now)) => before.routing != now.routing,
            (before, now) => before.is_some() != now.is_some(),
        }
    }

    /// Drops clusters that the client can no longer call: no route in use has them, and it does not
    /// subscribe to them. Returns whether there were any.
    pub(super) fn drop_unused(&mut self, is_named: impl Fn(&String) -> bool) -> bool {
        let routes: Vec<&Route> = self
            .last_sent
            .iter()
            .chain(&self.acked)
            .chain(&self.sendable)
            .collect();
        let is_routed = |cluster: &String| routes.iter().any(|route| route.routes_to(cluster));
        // The client may use a route from its earlier stream, which is not known here.
        let has_older_route = |retained: &RetainedCluster| {
            !self.has_route && (self.is_called || retained.resource.is_none())
        };
        let may_call = |cluster: &String, retained: &RetainedCluster| {
            is_named(cluster) || is_routed(cluster) || has_older_route(retained)
        };

        let before = self.retained.len();
        self.retained
            .retain(|cluster, retained| may_call(cluster, retained));
        self.retained.len() < before
    }

    /// The newest revision that the client uses completely: the route, its clusters with their
    /// endpoints, and clusters that earlier calls may still use. 0: none.
    pub(super) fn acked_revision(
        &self,
        clusters: &TypeSubscription,
        endpoints: &mut TypeSubscription,
    ) -> u64 {
        let (Some(acked), Some(snapshot)) = (&self.acked, &self.snapshot) else {
            return 0;
        };

        // The client is only as far as the oldest endpoints that it has of a cluster in its route.
        let mut revision = acked.revision;
        for name in acked.routing.clusters() {
            if let Some(latest) = snapshot.clusters.get(name) {
                endpoints.confirm(name, latest.resource.version, snapshot.revision);
            }
            if !clusters.has_accepted(name) {
                return 0;
            }
            let Some(sent) = endpoints.accepted.get(name) else {
                return 0;
            };
            revision = revision.min(sent.revision);
        }

        // Earlier calls may still use a cluster outside the route while the client subscribes to
        // it. So its endpoints count too, unless it is retained and its drain time is over.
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

        // If the client uses the current snapshot, confirm the pending one too. Then instances that
        // wait for their callers can leave before the delay is over.
        let pending_outage = self
            .pending_outage
            .as_ref()
            .and_then(|outage| outage.snapshot.as_ref());
        match pending_outage {
            Some(pending_outage) if revision == snapshot.revision => pending_outage.revision,
            _ => revision,
        }
    }
}

/// Whether two snapshots have the same cluster names, both in their endpoints and in their routes.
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
