//! The protocol of one xDS stream as a state machine (pure).
//!
//! Calls fail if updates come in the wrong order: a route with a cluster that the client does not
//! have, or a cluster removed while a route uses it. So, on each stream:
//!
//! 1. A client that subscribes to all clusters (Envoy) gets a route after it has accepted the
//!    clusters in it and their endpoints. A client that subscribes by name (gRPC) learns the names
//!    from the route, so it gets the route at once. grpc-go waits as Envoy does. It learns the
//!    names from an announcement: its old route, with an entry that no call reaches.
//! 2. A cluster that is gone or empty stays unchanged until the client has accepted a route without
//!    it, or unsubscribes.
//! 3. An update without any callable endpoint is applied after a minute (`OUTAGE_DELAY`).
//! 4. Before its last instance may leave, a cluster waits for calls that already chose it
//!    (`DRAIN_TIME`).
//! 5. Each resource type has at most one unacknowledged response. Later changes are sent together,
//!    and a rejected resource is not sent again until it changes.
//! 6. A cluster that changes is followed by its endpoints. Envoy uses the old one until then.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tracing::warn;
use trimtab_proto::xds::discovery::v3::{DiscoveryRequest, DiscoveryResponse};
use trimtab_registry::name::ServiceName;

use super::names::SERVICES_MAX;
use super::names::{self, EDGE_ROUTE, Type};
use crate::adapters::xds::error::XdsError;
use crate::adapters::xds::node_info::ClientInfo;
use crate::adapters::xds::service_state::{Route, ServiceState};
use crate::adapters::xds::snapshot::ServiceSnapshot;
use crate::adapters::xds::subscription::{AckResult, Content, TypeSubscription};
use crate::net::admission::limits::SUBSCRIPTION_BYTES;

mod pending_resources;

/// How long to wait for the endpoint subscriptions of a client that comes from another stream.
const RESOURCE_NAMES_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the first route of an edge waits for the clusters of all services.
const CLUSTER_ACK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Action {
    Watch(ServiceName),
    Unwatch(ServiceName),
    /// The client calls the service, so its acks count.
    AddCaller(ServiceName),
    /// The client uses this revision.
    Ack(ServiceName, u64),
    /// The client rejected a response about the service, with this reason.
    Nack(ServiceName, String),
}

#[derive(Debug, Default)]
pub struct Stream {
    client: Option<ClientInfo>,
    subscriptions: [TypeSubscription; Type::ALL.len()],
    services: BTreeMap<ServiceName, ServiceState>,
    /// The services for the route of an edge that names no services itself.
    registered: BTreeSet<ServiceName>,
    /// Whether the log already says that `registered` lacks services, because it is full.
    has_warned_of_limit: bool,
    actions: Vec<Action>,
    /// Whether services were updated since the last [`Stream::advance`]. That function visits all
    /// services, so it is put off and runs once for many updates.
    has_updates: bool,
    /// Until when the registry counts as new. A client that has a view gets no responses before.
    warmup_until: Duration,
}

impl Stream {
    /// Creates a stream. Until `warmup_until` the registry counts as new and instances may still
    /// register. A client with a view of the previous registry keeps it until then.
    pub fn new(warmup_until: Duration) -> Stream {
        Stream {
            warmup_until,
            ..Stream::default()
        }
    }

    /// The client. `None` before its first request.
    pub fn client(&self) -> Option<&ClientInfo> {
        self.client.as_ref()
    }

    /// Handles a request. Types that are not supported get no response.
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
        let (has_new_names, ack) = subscription.handle_request(kind, now, request)?;
        if has_new_names {
            self.update_services()?;
        }

        match ack {
            Some(ack) => self.handle_ack(kind, ack),
            // The request has changed nothing, so there is no need to visit all services.
            None if !has_new_names => return Ok(()),
            None => {}
        }

        if kind == Type::Endpoints && is_first {
            self.retain_unknown();
        }
        self.advance();
        Ok(())
    }

    /// Whether the client wants all services.
    pub fn wants_registered(&self) -> bool {
        let names_no_services = |client: &ClientInfo| client.edge.services.is_empty();
        self.client.as_ref().is_some_and(names_no_services) && self.wants_edge()
    }

    /// Drops the routes to services of other namespaces. Call [`Stream::set_registered`] next.
    pub fn exclude(&mut self, services: &BTreeSet<ServiceName>) {
        if !self.registered.is_disjoint(services) {
            self.registered
                .retain(|service| !services.contains(service));
            self.subscriptions[Type::Route as usize].is_due = true;
        }
    }

    /// Sets the registered services.
    pub fn set_registered(&mut self, services: BTreeSet<ServiceName>) -> Result<(), XdsError> {
        // Keep services that have just ended until their clusters are no longer used.
        self.registered.retain(|service| {
            self.services
                .get(service)
                .is_some_and(|state| state.snapshot.is_some())
        });

        // Services above the limit are left out. Otherwise one more service would end the stream,
        // and the client would keep its last routes for ever.
        let remaining = SERVICES_MAX.saturating_sub(self.registered.len());
        let new: Vec<ServiceName> = services.difference(&self.registered).cloned().collect();
        if new.len() > remaining && self.wants_edge() && !self.has_warned_of_limit {
            self.has_warned_of_limit = true;

            let services = services.len();
            let client = self.client.as_ref().map(|client| &client.name);
            warn!(
                services,
                ?client,
                "an Envoy gets routes to 1,024 services only: name them in trimtab.services of its node metadata"
            );
        }

        self.registered.extend(new.into_iter().take(remaining));
        self.update_services()?;
        self.advance();
        Ok(())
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

    /// The number of subscriptions for which this stream counts in the client's quota: one for each
    /// service and each resource name. Long names and the endpoints of retained clusters count
    /// extra, by the memory that they take.
    pub fn subscriptions(&self) -> usize {
        let names: usize = self
            .subscriptions
            .iter()
            .map(|subscription| subscription.count)
            .sum();
        let retained = self.services.values().map(ServiceState::retained_bytes);
        self.services.len() + names + retained.sum::<usize>() / SUBSCRIPTION_BYTES
    }

    /// Returns and clears the actions for the session.
    pub fn actions(&mut self) -> Vec<Action> {
        if self.has_updates {
            self.advance();
        }
        std::mem::take(&mut self.actions)
    }

    /// When to call [`Stream::next`] without an event.
    pub fn due(&self, now: Duration) -> Option<Duration> {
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

    /// The next response, if there is an update.
    pub fn next(&mut self, now: Duration) -> Option<DiscoveryResponse> {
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

        // Responses wait until each watched service was read once. Otherwise the client would be
        // told that a service does not exist, only because its view has not arrived yet.
        if self.services.values().any(|state| !state.is_known) {
            return None;
        }
        Type::ALL
            .into_iter()
            .find_map(|kind| self.respond(kind, now))
    }

    /// Whether the client keeps its previous view because the registry is too new.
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

    /// The services in the route of an edge.
    fn edge(&self) -> &BTreeSet<ServiceName> {
        match &self.client {
            Some(client) if !client.edge.services.is_empty() => &client.edge.services,
            _ => &self.registered,
        }
    }

    /// The services that the client needs, each with whether the client calls it. A client calls a
    /// service if it subscribes to a listener or route that leads there. Clusters and endpoints
    /// alone cause no calls.
    fn requested_services(&self) -> BTreeMap<ServiceName, bool> {
        let mut requested: BTreeMap<ServiceName, bool> = BTreeMap::new();
        for kind in [Type::Cluster, Type::Endpoints] {
            let services = self.subscription(kind).services.iter();
            requested.extend(services.map(|service| (service.clone(), false)));
        }

        if self.wants_edge() {
            let edge = self.client.as_ref().map(|client| &client.edge);
            let listens = self.subscription(Type::Listener).is_wildcard
                && edge.is_some_and(|edge| edge.listen.is_some());
            let is_called = listens || self.subscription(Type::Route).names.contains(EDGE_ROUTE);
            requested.extend(
                self.edge()
                    .iter()
                    .map(|service| (service.clone(), is_called)),
            );
        }

        for kind in [Type::Listener, Type::Route] {
            let services = self.subscription(kind).services.iter();
            requested.extend(services.map(|service| (service.clone(), true)));
        }

        requested
    }

    /// Watches the services that the client needs, and stops watching others.
    fn update_services(&mut self) -> Result<(), XdsError> {
        let requested = self.requested_services();
        if requested.len() > SERVICES_MAX {
            return Err(XdsError::TooMany {
                what: "services",
                max: SERVICES_MAX,
                hint: "for Envoy, name the services in trimtab.services of its node metadata",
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

        for (service, is_called) in requested {
            let state = self.services.entry(service.clone()).or_insert_with(|| {
                actions.push(Action::Watch(service.clone()));
                ServiceState::default()
            });
            if is_called && !state.is_called {
                state.is_called = true;
                actions.push(Action::AddCaller(service));
            }
        }
        Ok(())
    }

    /// Keeps clusters that the client got on another stream and that are gone here.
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
                        state.has_route = true;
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
                // The client keeps the route that it acknowledged last. Announcements are built on
                // `last_sent`, so without this reset they would repeat the rejected route.
                state.last_sent = state.acked.clone();
            }
            self.actions.push(Action::Nack(service, ack.reason.clone()));
        }
    }

    /// The services that use a route or listener.
    fn services_for_route(&self, name: &str) -> Vec<ServiceName> {
        match names::service(name) {
            Some(service) if self.services.contains_key(&service) => vec![service],
            _ => self.edge().iter().cloned().collect(),
        }
    }

    /// Allows routes to be sent if the client has their clusters, drops clusters that are no longer
    /// used, and reports acks.
    fn advance(&mut self) {
        self.has_updates = false;
        let announces = self.needs_announcement();
        let [clusters, endpoints, listeners, routes] = &mut self.subscriptions;
        for (service, state) in &mut self.services {
            let changes = std::mem::take(&mut state.changes);
            endpoints.is_due |= changes.any;
            clusters.is_due |= changes.clusters || !changes.replaced.is_empty();
            // A revision is confirmed by the ack of the endpoints. So the endpoints of a changed
            // cluster are sent again, and their ack shows that the new cluster is in use.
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
                // The announcement stays until the client uses it and has the new clusters.
                Some(announcement) if !state.uses(&announcement) || !has_clusters() => {
                    Some(announcement)
                }
                // A client that gets all clusters keeps its route until it has the new clusters.
                None if clusters.is_wildcard && !has_clusters() => state.sendable.clone(),
                _ => latest.map(Route::from_snapshot),
            };
            routes.is_due |= state.release_route(route);

            if state.drop_unused(|name| clusters.names.contains(name)) {
                clusters.is_due = true;
                endpoints.is_due = true;
            }

            let revision = state.acked_revision(clusters, endpoints);
            if state.is_called && revision > state.confirmed {
                state.confirmed = revision;
                self.actions.push(Action::Ack(service.clone(), revision));
            }
        }
    }

    /// Until when responses of this type are delayed.
    fn delayed_until(&self, kind: Type) -> Option<Duration> {
        let subscription = self.subscription(kind);
        if !subscription.is_due {
            return None;
        }
        let requested_at = subscription.requested_at?;

        // A client from another stream may use clusters that this stream does not know. Only its
        // endpoint subscriptions name them, so responses that depend on them wait for those.
        let needs_names = match kind {
            Type::Cluster => subscription.is_wildcard,
            Type::Route => self.needs_announcement(),
            Type::Endpoints | Type::Listener => false,
        };
        if needs_names && subscription.is_resumed {
            let has_names = self.subscription(Type::Endpoints).requested_at.is_some();
            return (!has_names).then(|| requested_at + RESOURCE_NAMES_TIMEOUT);
        }

        // The first route of an edge waits until the route of each service may be sent. Otherwise
        // the edge would start with a route that lacks some services.
        let is_first_edge_route = kind == Type::Route
            && subscription.names.contains(EDGE_ROUTE)
            && !subscription.was_sent(EDGE_ROUTE);
        if !is_first_edge_route {
            return None;
        }

        let is_waiting = self
            .edge()
            .iter()
            .filter_map(|service| self.services.get(service))
            .any(|state| state.snapshot.is_some() && state.sendable.is_none());
        is_waiting.then(|| requested_at + CLUSTER_ACK_TIMEOUT)
    }

    fn respond(&mut self, kind: Type, now: Duration) -> Option<DiscoveryResponse> {
        let is_held = self.delayed_until(kind).is_some_and(|until| now < until);
        if is_held || !self.subscription(kind).is_ready(now) {
            return None;
        }

        let contents = match kind {
            Type::Cluster => self.clusters(),
            Type::Endpoints => self.endpoints(),
            Type::Listener => self.listeners(),
            Type::Route => self.routes(),
        };

        if kind == Type::Cluster && self.subscription(kind).is_wildcard {
            // A client that dropped a cluster also dropped its endpoints. Envoy also waits for the
            // endpoints of a cluster that has changed. So they must be sent again.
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
        for state in self.services.values_mut().filter(|state| state.is_called) {
            // A route that equals the newest one is recorded with the newest revision, so that its
            // ack confirms that revision.
            state.last_sent = state.sendable.clone().map(|route| match &state.snapshot {
                Some(latest) if latest.routing == route.routing => Route::from_snapshot(latest),
                _ => route,
            });
        }
    }
}

/// Whether the client has accepted each cluster in the route of `snapshot`, and its endpoints.
fn has_accepted_clusters(
    snapshot: &ServiceSnapshot,
    clusters: &TypeSubscription,
    endpoints: &TypeSubscription,
) -> bool {
    snapshot.routing.clusters().iter().all(|name| {
        let has_cluster = clusters.has_endpoints(name).is_some();

        // An empty list of endpoints is enough only if the cluster has no instances to call.
        let is_empty = !snapshot
            .clusters
            .get(name)
            .is_some_and(|cluster| cluster.is_callable);
        let has_endpoints = endpoints
            .has_endpoints(name)
            .is_some_and(|is_callable| is_callable || is_empty);

        has_cluster && has_endpoints
    })
}

#[cfg(test)]
mod tests;
