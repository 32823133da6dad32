//! A simulated xDS client that applies responses and subscribes to the resources they reference.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use prost::Message;
use prost_types::value::Kind;
use prost_types::{ListValue, Struct, Value};
use trimtab_proto::xds::discovery::v3::{DiscoveryRequest, DiscoveryResponse, Node, Status};
use trimtab_proto::xds::v1::{
    Cluster, ClusterLoadAssignment, HttpConnectionManager, Listener, RouteConfiguration,
    TypedStruct,
};

use super::super::{Action, Stream};
use crate::adapters::xds::names::Type;

/// How a client subscribes to clusters.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ClientKind {
    /// Subscribes to all clusters and applies routes immediately.
    Envoy,
    /// Subscribes to a route's clusters and applies the route once they arrive.
    Grpc,
    /// Like `Grpc`, but fails requests to any cluster that the previous route didn't reference.
    Go,
}

/// A client, its server-side stream and the messages in flight between them.
pub(super) struct Caller {
    client_kind: ClientKind,
    pub(super) stream: Stream,
    requests: VecDeque<DiscoveryRequest>,
    responses: VecDeque<DiscoveryResponse>,
    last_response: BTreeMap<Type, (String, String)>,
    requested: BTreeMap<Type, BTreeSet<String>>,
    /// Each cluster's endpoint ports, or `None` until its endpoints arrive.
    pub(super) clusters: BTreeMap<String, Option<BTreeSet<u32>>>,
    pending_route: BTreeMap<String, u32>,
    /// The clusters announced by the pending route.
    pending_announced: BTreeSet<String>,
    /// Every cluster that the active route references.
    named: BTreeSet<String>,
    pub(super) has_failed_requests: bool,
    /// Clusters that have requests waiting for a connection.
    waiting: BTreeSet<String>,
    /// The route in use.
    pub(super) route: BTreeMap<String, u32>,
    /// The newest acknowledged revision.
    pub(super) acked_revision: u64,
    pub(super) rejections: Vec<String>,
}

impl Caller {
    pub(super) fn new(client_kind: ClientKind) -> Caller {
        let mut caller = Caller {
            client_kind,
            stream: Stream::default(),
            requests: VecDeque::new(),
            responses: VecDeque::new(),
            last_response: BTreeMap::new(),
            requested: BTreeMap::new(),
            clusters: BTreeMap::new(),
            pending_route: BTreeMap::new(),
            pending_announced: BTreeSet::new(),
            named: BTreeSet::new(),
            has_failed_requests: false,
            waiting: BTreeSet::new(),
            route: BTreeMap::new(),
            acked_revision: 0,
            rejections: Vec::new(),
        };
        match client_kind {
            ClientKind::Envoy => {
                caller.subscribe(Type::Cluster, BTreeSet::new());
                caller.subscribe(Type::Listener, BTreeSet::new());
            }
            ClientKind::Grpc | ClientKind::Go => {
                caller.subscribe(Type::Listener, BTreeSet::from(["catalog".to_owned()]))
            }
        }
        caller
    }

    /// Reconnects to another replica, keeping the client's current resources.
    pub(super) fn reconnect(&mut self, stream: Stream) {
        self.stream = stream;
        self.requests.clear();
        self.responses.clear();
        self.acked_revision = 0;
        for (_, nonce) in self.last_response.values_mut() {
            nonce.clear();
        }
        let mut requested = Vec::from_iter(self.requested.clone());
        // grpc-go resubscribes in arbitrary order, so simulate the worst case.
        if self.client_kind == ClientKind::Go {
            requested.reverse();
        }
        for (kind, names) in requested {
            self.subscribe(kind, names);
        }
    }

    /// Delivers the next request.
    pub(super) fn send(&mut self, now: Duration) -> bool {
        let Some(request) = self.requests.pop_front() else {
            return false;
        };
        self.stream
            .handle_request(now, request)
            .expect("request should be valid");
        self.listen();
        true
    }

    /// Takes the next response from the stream.
    pub(super) fn respond(&mut self, now: Duration) -> bool {
        let response = self.stream.next_response(now);
        self.listen();
        let has_response = response.is_some();
        self.responses.extend(response);
        has_response
    }

    /// Delivers the next response.
    pub(super) fn receive(&mut self) -> bool {
        let Some(response) = self.responses.pop_front() else {
            return false;
        };
        let kind = Type::from_url(&response.type_url).expect("a type");
        let last_response = (response.version_info.clone(), response.nonce.clone());
        self.last_response.insert(kind, last_response);
        let names = self.requested.get(&kind).cloned().unwrap_or_default();
        self.subscribe(kind, names);
        match kind {
            Type::Cluster => self.apply_clusters(&response),
            Type::Endpoints => self.apply_endpoints(&response),
            Type::Listener => self.apply_listeners(&response),
            Type::Route => self.apply_route(&response),
        }
        self.activate_route();
        true
    }

    /// Delivers all messages.
    pub(super) fn settle(&mut self, now: Duration) {
        while self.send(now) || self.respond(now) || self.receive() {}
    }

    /// Rejects the next response.
    pub(super) fn nack(&mut self, reason: &str) -> DiscoveryResponse {
        let response = self.responses.pop_front().expect("a response");
        let kind = Type::from_url(&response.type_url).expect("a type");
        let names = self.requested.get(&kind).into_iter().flatten().cloned();
        self.requests.push_back(DiscoveryRequest {
            type_url: response.type_url.clone(),
            response_nonce: response.nonce.clone(),
            resource_names: names.collect(),
            error_detail: Some(Status {
                code: 3,
                message: reason.to_owned(),
            }),
            ..DiscoveryRequest::default()
        });
        response
    }

    /// Sets the clusters that have requests waiting for a connection.
    pub(super) fn wait_for(&mut self, clusters: &[&str]) {
        self.waiting = clusters.iter().map(|name| (*name).to_owned()).collect();
        self.activate_route();
    }

    /// Returns whether every cluster in the active route has endpoints.
    pub(super) fn can_call(&self) -> bool {
        let has_endpoints = |name: &String| {
            let addresses = self.clusters.get(name).and_then(Option::as_ref);
            addresses.is_some_and(|addresses| !addresses.is_empty())
        };
        self.route.keys().all(has_endpoints)
    }

    fn listen(&mut self) {
        for action in self.stream.take_actions() {
            match action {
                Action::Ack(_, revision) => self.acked_revision = revision,
                Action::Nack(_, reason) => self.rejections.push(reason),
                Action::Watch(_) | Action::Unwatch(_) | Action::AddCaller(_) => {}
            }
        }
    }

    fn subscribe(&mut self, kind: Type, names: BTreeSet<String>) {
        let (version_info, response_nonce) =
            self.last_response.get(&kind).cloned().unwrap_or_default();
        self.requested.insert(kind, names.clone());
        self.requests.push_back(DiscoveryRequest {
            version_info,
            node: Some(node(self.client_kind)),
            resource_names: names.into_iter().collect(),
            type_url: kind.url().to_owned(),
            response_nonce,
            error_detail: None,
        });
    }

    fn subscribe_if_changed(&mut self, kind: Type, names: BTreeSet<String>) {
        if self.requested.get(&kind) != Some(&names) {
            self.subscribe(kind, names);
        }
    }

    fn apply_clusters(&mut self, response: &DiscoveryResponse) {
        let clusters = response.resources.iter();
        let last_sent: BTreeSet<String> = clusters
            .map(|resource| {
                Cluster::decode(resource.value.clone())
                    .expect("a cluster")
                    .name
            })
            .collect();
        self.clusters.retain(|name, _| last_sent.contains(name));
        for name in &last_sent {
            self.clusters.entry(name.clone()).or_insert(None);
        }
        self.subscribe_if_changed(Type::Endpoints, last_sent);
    }

    fn apply_endpoints(&mut self, response: &DiscoveryResponse) {
        for any in &response.resources {
            let last_sent = ClusterLoadAssignment::decode(any.value.clone()).expect("endpoints");
            // Ignore lower priorities, which hold fallbacks from other groups.
            let primary = last_sent
                .endpoints
                .iter()
                .filter(|locality| locality.priority == 0);
            let endpoints = primary.flat_map(|locality| &locality.lb_endpoints);
            let addresses =
                endpoints.filter_map(|endpoint| endpoint.endpoint.as_ref()?.address.as_ref());
            let ports =
                addresses.filter_map(|address| Some(address.socket_address.as_ref()?.port_value));
            if let Some(cluster) = self.clusters.get_mut(&last_sent.cluster_name) {
                *cluster = Some(ports.collect());
            }
        }
    }

    fn apply_listeners(&mut self, response: &DiscoveryResponse) {
        let routes = response.resources.iter().filter_map(|any| {
            let listener = Listener::decode(any.value.clone()).expect("a listener");
            if let Some(api_listener) = listener.api_listener {
                let manager =
                    HttpConnectionManager::decode(&api_listener.api_listener?.value[..]).ok()?;
                return Some(manager.rds?.route_config_name);
            }
            let config = listener.filter_chains[0].filters[0].typed_config.as_ref()?;
            let manager = TypedStruct::decode(&config.value[..]).ok()?.value?;
            if let Some(Kind::StructValue(rds)) = &manager.fields["rds"].kind
                && let Some(Kind::StringValue(name)) = &rds.fields["route_config_name"].kind
            {
                return Some(name.clone());
            }
            None
        });
        let routes = routes.collect();
        self.subscribe_if_changed(Type::Route, routes);
    }

    fn apply_route(&mut self, response: &DiscoveryResponse) {
        for any in &response.resources {
            let last_sent = RouteConfiguration::decode(any.value.clone()).expect("a route");
            let routes = last_sent
                .virtual_hosts
                .into_iter()
                .flat_map(|host| host.routes);
            let mut splits = routes.filter_map(|route| {
                let clusters = route.route?.weighted_clusters?.clusters.into_iter();
                let weights =
                    clusters.map(|cluster| (cluster.name, cluster.weight.unwrap_or_default()));
                route.r#match?.headers.is_empty().then_some(weights)
            });
            self.pending_route = splits.next().into_iter().flatten().collect();
            self.pending_announced = splits.flatten().map(|(name, _)| name).collect();
        }
    }

    /// Activates the pending route: immediately for Envoy, or once its clusters have arrived for
    /// gRPC.
    fn activate_route(&mut self) {
        if self.client_kind == ClientKind::Envoy {
            self.route = self.pending_route.clone();
            return;
        }
        let is_warm = |name: &String| self.clusters.get(name).is_some_and(Option::is_some);
        let pending = self.pending_route.keys().chain(&self.pending_announced);
        if pending.clone().all(is_warm) {
            let is_new = self
                .pending_route
                .keys()
                .any(|name| !self.named.contains(name));
            self.has_failed_requests |=
                self.client_kind == ClientKind::Go && is_new && !self.route.is_empty();
            self.route = self.pending_route.clone();
            self.named = pending.clone().cloned().collect();
        }
        let names = self.named.iter().chain(pending);
        let names: BTreeSet<String> = names.chain(&self.waiting).cloned().collect();
        if !names.is_empty() {
            self.clusters.retain(|name, _| names.contains(name));
            self.subscribe_if_changed(Type::Cluster, names);
            let has: BTreeSet<String> = self.clusters.keys().cloned().collect();
            self.subscribe_if_changed(Type::Endpoints, has);
        }
    }
}

/// Builds a node with edge Envoy metadata, which has no effect for gRPC clients.
fn node(client_kind: ClientKind) -> Node {
    let value = |kind| Value { kind: Some(kind) };
    let listen = value(Kind::StringValue("127.0.0.1:8080".to_owned()));
    let services = value(Kind::ListValue(ListValue {
        values: vec![value(Kind::StringValue("catalog".to_owned()))],
    }));
    let edge = Struct {
        fields: [
            ("listen".to_owned(), listen),
            ("services".to_owned(), services),
        ]
        .into(),
    };
    let user_agent = if client_kind == ClientKind::Go {
        "gRPC Go"
    } else {
        ""
    };
    Node {
        user_agent_name: user_agent.to_owned(),
        id: "caller".to_owned(),
        metadata: Some(Struct {
            fields: [("trimtab".to_owned(), value(Kind::StructValue(edge)))].into(),
        }),
        ..Node::default()
    }
}
