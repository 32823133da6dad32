//! The protocol state machine for a single xDS stream. It performs no I/O.
//!
//! Update order matters: requests fail if a route references a cluster that the client doesn't have
//! yet, or one that has already been removed. Each stream follows these rules:
//!
//! 1. Wildcard subscribers (Envoy) only receive a route after accepting its clusters and their
//!    endpoints. Clients that subscribe by name (gRPC) learn cluster names from the route, so they
//!    receive it immediately. Older grpc-go and grpc-java versions need the clusters in advance, so
//!    they first get an *announcement*: their current route, plus an unreachable entry that lists
//!    the new clusters.
//! 2. A removed or empty cluster is left unchanged until the client unsubscribes or accepts a route
//!    without it.
//! 3. An update that leaves no usable endpoints is deferred for a minute (`OUTAGE_DELAY`).
//! 4. The removal of a cluster's last instance isn't acknowledged while requests are still assigned
//!    to the cluster, for up to `DRAIN_TIME`.
//! 5. Each resource type has at most one unacknowledged response. Further changes are batched, and
//!    a rejected resource isn't resent until it changes.
//! 6. When a cluster changes, its endpoints are resent, because Envoy keeps using the old cluster
//!    until they arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use trimtab_proto::xds::discovery::v3::{DiscoveryRequest, DiscoveryResponse};
use trimtab_registry::name::ServiceName;

use super::names::SERVICES_MAX;
use super::names::{self, EDGE_ROUTE, Type};
use crate::adapters::xds::error::XdsError;
use crate::adapters::xds::node_info::ClientInfo;
use crate::adapters::xds::service_state::{Route, ServiceState};
use crate::adapters::xds::snapshot::ServiceSnapshot;
use crate::adapters::xds::subscription::{AckResult, Content, RequestOutcome, TypeSubscription};
use crate::net::admission::limits::SUBSCRIPTION_BYTES;

mod pending_resources;

/// How long to wait for a reconnected client to resend its endpoint subscriptions.
const RESOURCE_NAMES_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to hold back the first edge route while Envoy accepts every service's clusters.
const CLUSTER_ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// A side effect that the session must perform on the state machine's behalf.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Action {
    Watch(ServiceName),
    Unwatch(ServiceName),
    /// Register the client as a caller of the service, so that changes wait for its acks.
    AddCaller(ServiceName),
    /// The client has applied this revision.
    Ack(ServiceName, u64),
    /// The client rejected an update to the service, for the given reason.
    Nack(ServiceName, String),
}

/// How a client uses a service that it subscribes to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Usage {
    /// The client only subscribes to clusters or endpoints, which generate no traffic on their own.
    Observer,
    /// The client subscribes to a listener or route.
    Caller,
}

/// The protocol state of one stream. Points in time are `Duration`s since the replica started.
#[derive(Debug, Default)]
pub struct Stream {
    client: Option<ClientInfo>,
    subscriptions: [TypeSubscription; Type::ALL.len()],
    services: BTreeMap<ServiceName, ServiceState>,
    /// Whether the client is a gateway whose service belongs to another namespace.
    is_excluded: bool,
    actions: Vec<Action>,
    /// Whether any service has changed since the last [`Stream::advance`]. Advancing visits every
    /// service, so it's deferred to batch updates.
    has_updates: bool,
    /// The end of a new registry's warmup period. Reconnecting clients get no responses until then.
    warmup_until: Duration,
}

impl Stream {
    /// Creates a stream.
    ///
    /// A new registry may be missing instances until `warmup_until`. Until then, a client that has
    /// resources from a previous registry gets no updates and keeps using those resources.
    pub fn new(warmup_until: Duration) -> Stream {
        Stream {
            warmup_until,
            ..Stream::default()
        }
    }

    /// Returns the client's details, or `None` before its first request.
    pub fn client(&self) -> Option<&ClientInfo> {
        self.client.as_ref()
    }

    /// Handles a discovery request, ignoring unsupported resource types.
    ///
    /// # Errors
    ///
    /// Fails if the node metadata is invalid or the client subscribes to too many resources.
    pub fn handle_request(
        &mut self,
        now: Duration,
        mut request: DiscoveryRequest,
    ) -> Result<(), XdsError> {
        if self.client.is_none() {
            let node = request.node.take().unwrap_or_default();
            self.client = Some(ClientInfo::from_node(node)?);
        }

        let Some(kind) = Type::from_url(&request.type_url) else {
            return Ok(());
        };

        let is_first = self.subscription(kind).requested_at.is_none();
        let subscription = &mut self.subscriptions[kind as usize];
        let RequestOutcome { has_new_names, ack } =
            subscription.handle_request(kind, now, request)?;
        if has_new_names {
            self.update_services()?;
        }

        match ack {
            Some(ack) => self.handle_ack(kind, ack),
            // Nothing changed, so skip the pass over all services.
            None if !has_new_names => return Ok(()),
            None => {}
        }

        if kind == Type::Endpoints && is_first {
            self.retain_unknown();
        }
        self.advance();
        Ok(())
    }

    /// Sets whether a gateway's service belongs to another namespace. If so, the gateway gets no
    /// route to the service and doesn't count as its caller.
    ///
    /// # Errors
    ///
    /// Fails if the client subscribes to too many services.
    pub fn set_excluded(&mut self, is_excluded: bool) -> Result<(), XdsError> {
        if self.is_excluded == is_excluded {
            return Ok(());
        }

        self.is_excluded = is_excluded;
        for kind in [Type::Cluster, Type::Route] {
            self.subscriptions[kind as usize].is_due = true;
        }
        self.update_services()
    }

    /// Updates a service. `snapshot` is `None` if the service is not registered.
    pub fn update_service(
        &mut self,
        now: Duration,
        service: &ServiceName,
        snapshot: Option<Arc<ServiceSnapshot>>,
    ) {
        if let Some(state) = self.services.get_mut(service) {
            state.update(now, snapshot);
            self.has_updates = true;
        }
    }

    /// Returns the number of subscriptions to charge to the client's quota.
    ///
    /// Each service and resource name counts as one. Long names and retained endpoints cost extra,
    /// in proportion to their memory use.
    pub fn quota_cost(&self) -> usize {
        let names: usize = self
            .subscriptions
            .iter()
            .map(|subscription| subscription.quota_cost)
            .sum();
        let retained = self.services.values().map(ServiceState::retained_bytes);
        self.services.len() + names + retained.sum::<usize>() / SUBSCRIPTION_BYTES
    }

    /// Takes the queued actions for the session to execute.
    pub fn take_actions(&mut self) -> Vec<Action> {
        if self.has_updates {
            self.advance();
        }
        std::mem::take(&mut self.actions)
    }

    /// Returns the next time to call [`Stream::next_response`], even if nothing else happens.
    pub fn next_deadline(&self, now: Duration) -> Option<Duration> {
        if self.keeps_previous_view(now) {
            return Some(self.warmup_until);
        }
        let expiries = self.services.values().filter_map(ServiceState::next_expiry);
        let ack_deadlines = self
            .subscriptions
            .iter()
            .filter_map(TypeSubscription::ack_deadline);
        let delays = Type::ALL
            .into_iter()
            .filter_map(|kind| self.delayed_until(kind));
        expiries
            .chain(ack_deadlines)
            .chain(delays)
            .filter(|at| *at > now)
            .min()
    }

    /// Returns the next response to send, if any.
    pub fn next_response(&mut self, now: Duration) -> Option<DiscoveryResponse> {
        if self.has_updates {
            self.advance();
        }
        if self.keeps_previous_view(now) {
            return None;
        }

        let mut has_expired = false;
        for state in self.services.values_mut() {
            has_expired |= state.expire(now);
        }
        if has_expired {
            self.advance();
        }

        // Wait until every watched service has loaded, to avoid reporting a service as missing just
        // because its view hasn't arrived.
        if self.services.values().any(|state| !state.is_loaded) {
            return None;
        }
        Type::ALL
            .into_iter()
            .find_map(|kind| self.respond(kind, now))
    }

    /// Returns whether to withhold updates from a reconnected client while the registry warms up.
    fn keeps_previous_view(&self, now: Duration) -> bool {
        now < self.warmup_until
            && self
                .subscriptions
                .iter()
                .any(|subscription| subscription.is_resumed)
    }

    fn subscription(&self, kind: Type) -> &TypeSubscription {
        &self.subscriptions[kind as usize]
    }

    fn needs_announcement(&self) -> bool {
        let client = self.client.as_ref();
        client.is_some_and(|client| client.user_agent.needs_announcement())
    }

    fn wants_edge(&self) -> bool {
        self.subscription(Type::Cluster).is_wildcard
            || self.subscription(Type::Listener).is_wildcard
            || self.subscription(Type::Route).names.contains(EDGE_ROUTE)
    }

    /// Returns the services in the edge route.
    fn edge_services(&self) -> impl Iterator<Item = &ServiceName> {
        self.client.iter().flat_map(|client| &client.edge.services)
    }

    /// Returns the services that the client subscribes to.
    fn requested_services(&self) -> BTreeMap<ServiceName, Usage> {
        let mut requested: BTreeMap<ServiceName, Usage> = BTreeMap::new();
        if self.is_excluded {
            return requested;
        }

        for kind in [Type::Cluster, Type::Endpoints] {
            let services = self.subscription(kind).services.iter();
            requested.extend(services.map(|service| (service.clone(), Usage::Observer)));
        }

        if self.wants_edge() {
            let edge = self.client.as_ref().map(|client| &client.edge);
            let listens = self.subscription(Type::Listener).is_wildcard
                && edge.is_some_and(|edge| edge.listen.is_some());
            let has_route = self.subscription(Type::Route).names.contains(EDGE_ROUTE);
            let usage = if listens || has_route {
                Usage::Caller
            } else {
                Usage::Observer
            };
            requested.extend(self.edge_services().map(|service| (service.clone(), usage)));
        }

        for kind in [Type::Listener, Type::Route] {
            let services = self.subscription(kind).services.iter();
            requested.extend(services.map(|service| (service.clone(), Usage::Caller)));
        }

        requested
    }

    /// Reconciles the watched services with the client's subscriptions.
    fn update_services(&mut self) -> Result<(), XdsError> {
        let requested = self.requested_services();
        if requested.len() > SERVICES_MAX {
            return Err(XdsError::TooMany {
                what: "services",
                max: SERVICES_MAX,
                hint: "split the services across multiple clients",
            });
        }

        let actions = &mut self.actions;
        self.services.retain(|service, _| {
            let is_retained = requested.contains_key(service);
            if !is_retained {
                actions.push(Action::Unwatch(service.clone()));
            }
            is_retained
        });

        for (service, usage) in requested {
            let state = self.services.entry(service.clone()).or_insert_with(|| {
                actions.push(Action::Watch(service.clone()));
                ServiceState::default()
            });
            if usage == Usage::Caller && !state.is_caller {
                state.is_caller = true;
                actions.push(Action::AddCaller(service));
            }
        }
        Ok(())
    }

    /// Retains the clusters that the client received on a previous stream. The client may still
    /// route to them even if they no longer exist in the registry.
    fn retain_unknown(&mut self) {
        let endpoints = &self.subscriptions[Type::Endpoints as usize];
        if !endpoints.is_resumed || !self.subscription(Type::Cluster).is_wildcard {
            return;
        }

        for name in &endpoints.names {
            let state = names::group(name).and_then(|(service, _)| self.services.get_mut(&service));
            if let Some(state) = state {
                state.retain_unknown(name);
            }
        }

        self.subscriptions[Type::Cluster as usize].is_due = true;
    }

    fn handle_ack(&mut self, kind: Type, ack: AckResult) {
        if kind == Type::Route {
            for name in &ack.accepted {
                for service in self.services_for_route(name) {
                    if let Some(state) = self.services.get_mut(&service) {
                        state.acked = state.last_sent.clone();
                        state.has_acked_route = true;
                    }
                }
            }
        }

        let mut rejected_services = BTreeSet::new();
        for name in &ack.rejected {
            match kind {
                Type::Cluster | Type::Endpoints => {
                    rejected_services.extend(names::resource_service(kind, name))
                }
                Type::Listener | Type::Route => {
                    rejected_services.extend(self.services_for_route(name))
                }
            }
        }

        for service in rejected_services {
            if kind == Type::Route
                && let Some(state) = self.services.get_mut(&service)
            {
                // After rejecting a route, the client stays on its last acknowledged route. Reset
                // `last_sent` to match, so that later announcements aren't based on the rejected
                // route.
                state.last_sent = state.acked.clone();
            }
            self.actions.push(Action::Nack(service, ack.reason.clone()));
        }
    }

    /// Returns the services covered by the named route or listener.
    fn services_for_route(&self, name: &str) -> Vec<ServiceName> {
        match names::service(name) {
            Some(service) if self.services.contains_key(&service) => vec![service],
            _ => self.edge_services().cloned().collect(),
        }
    }

    /// Marks each route as safe to send once the client has accepted its clusters. Also drops
    /// unused clusters and queues acks.
    fn advance(&mut self) {
        self.has_updates = false;
        let announces = self.needs_announcement();
        let [clusters, endpoints, listeners, routes] = &mut self.subscriptions;
        for (service, state) in &mut self.services {
            let changes = std::mem::take(&mut state.changes);
            endpoints.is_due |= changes.any;
            clusters.is_due |= changes.clusters || !changes.replaced.is_empty();
            // A revision only counts as acknowledged when the client ACKs endpoints. Resend a
            // changed cluster's endpoints, so that the resulting ACK proves that the client is
            // using the new cluster.
            for name in &changes.replaced {
                endpoints.resend(name);
            }
            listeners.is_due |= changes.clusters;

            let announcement = if announces {
                state.announcement(routes, endpoints)
            } else {
                None
            };
            let latest = state.snapshot.as_deref();
            let has_clusters =
                || latest.is_none_or(|latest| has_accepted_clusters(latest, clusters, endpoints));
            let route = match announcement {
                // Keep announcing until the client has accepted both the announcement and the new
                // clusters.
                Some(announcement) if !state.uses(&announcement) || !has_clusters() => {
                    Some(announcement)
                }
                // Wildcard subscribers stay on their current route until they accept the new
                // clusters.
                None if clusters.is_wildcard && !has_clusters() => state.sendable.clone(),
                _ => latest.map(Route::from_snapshot),
            };
            routes.is_due |= state.set_sendable(route);

            if state.drop_unused(|name| clusters.names.contains(name)) {
                clusters.is_due = true;
                endpoints.is_due = true;
            }

            if let Some(revision) = state.refresh_acked_revision(clusters, endpoints)
                && state.is_caller
                && revision > state.reported_revision
            {
                state.reported_revision = revision;
                self.actions.push(Action::Ack(service.clone(), revision));
            }
        }
    }

    /// Returns the time until which responses of this type are held back, if any.
    fn delayed_until(&self, kind: Type) -> Option<Duration> {
        let subscription = self.subscription(kind);
        if !subscription.is_due {
            return None;
        }
        let requested_at = subscription.requested_at?;

        // A reconnected client may be using clusters that this stream doesn't know about. Delay the
        // response until the client has resent its endpoint subscriptions, which are the only way
        // to learn those clusters' names.
        let needs_names = match kind {
            Type::Cluster => subscription.is_wildcard,
            Type::Route => self.needs_announcement(),
            Type::Endpoints | Type::Listener => false,
        };
        if needs_names && subscription.is_resumed {
            let has_names = self.subscription(Type::Endpoints).requested_at.is_some();
            return (!has_names).then(|| requested_at + RESOURCE_NAMES_TIMEOUT);
        }

        // Hold back the first edge route until every service is ready, so that Envoy doesn't start
        // with some services missing.
        let is_first_edge_route = kind == Type::Route
            && subscription.names.contains(EDGE_ROUTE)
            && !subscription.was_sent(EDGE_ROUTE);
        if !is_first_edge_route {
            return None;
        }

        let is_waiting = self
            .edge_services()
            .filter_map(|service| self.services.get(service))
            .any(|state| state.snapshot.is_some() && state.sendable.is_none());
        // A reconnected client doesn't receive any clusters to accept until the warmup ends.
        is_waiting.then(|| requested_at.max(self.warmup_until) + CLUSTER_ACK_TIMEOUT)
    }

    fn respond(&mut self, kind: Type, now: Duration) -> Option<DiscoveryResponse> {
        let is_delayed = self.delayed_until(kind).is_some_and(|until| now < until);
        if is_delayed || !self.subscription(kind).is_ready(now) {
            return None;
        }

        let contents = match kind {
            Type::Cluster => self.clusters(),
            Type::Endpoints => self.endpoints(),
            Type::Listener => self.listeners(),
            Type::Route => self.routes(),
        };

        if kind == Type::Cluster && self.subscription(kind).is_wildcard {
            // Resend the endpoints of new and changed clusters. A new cluster may have been removed
            // earlier, which made the client discard its endpoints. For a changed cluster, Envoy
            // waits for fresh endpoints.
            for (name, content) in &contents {
                let last = self.subscription(kind).last_version(name);
                if !matches!(content, Content::Known(sent, _) if Some(sent.version) == last) {
                    self.subscriptions[Type::Endpoints as usize].resend(name);
                }
            }
        }

        let response = self.subscriptions[kind as usize].respond(kind, now, contents);
        if kind == Type::Route && response.is_some() {
            self.record_sent_routes();
        }
        response
    }

    /// Records the routes that were just sent.
    fn record_sent_routes(&mut self) {
        for state in self.services.values_mut().filter(|state| state.is_caller) {
            // If the route matches the latest snapshot, record it with that snapshot's revision so
            // that the ACK confirms the latest revision.
            state.last_sent = state.sendable.clone().map(|route| match &state.snapshot {
                Some(latest) if latest.routing == route.routing => Route::from_snapshot(latest),
                _ => route,
            });
        }
    }
}

/// Returns whether the client has accepted every cluster that `snapshot` routes to, including its
/// endpoints.
fn has_accepted_clusters(
    snapshot: &ServiceSnapshot,
    clusters: &TypeSubscription,
    endpoints: &TypeSubscription,
) -> bool {
    snapshot.routing.clusters().iter().all(|name| {
        if !clusters.has_accepted_any_version(name) || !endpoints.has_accepted_any_version(name) {
            return false;
        }

        // If the client acknowledged an empty endpoint list but the cluster now has instances, the
        // client isn't ready to route to the cluster yet.
        let is_empty = !snapshot
            .clusters
            .get(name)
            .is_some_and(|cluster| cluster.is_callable);
        is_empty || endpoints.is_callable(name)
    })
}

#[cfg(test)]
mod tests;
