//! Computes the resources of each type that a client should currently have.

use std::collections::BTreeMap;

use trimtab_registry::name::ServiceName;

use super::Stream;
use crate::adapters::xds::names::{self, EDGE_ROUTE, RoutedBy, Type};
use crate::adapters::xds::resources::{self, EDGE_LISTENER, Host, Resource};
use crate::adapters::xds::subscription::{Content, SentVersion};

impl Stream {
    pub(super) fn clusters(&self) -> BTreeMap<String, Content> {
        let subscription = self.subscription(Type::Cluster);
        let client = self.client.as_ref();
        let certificates = client.and_then(|client| client.certificates.as_ref());
        let user_agent = client.map(|client| client.user_agent).unwrap_or_default();
        let cluster = |name: &str| {
            let state = names::group(name).and_then(|(service, _)| self.services.get(&service));
            let policy = state.map(|state| state.policy(name)).unwrap_or_default();
            resources::cluster(name, policy, user_agent, certificates)
        };

        let mut contents = BTreeMap::new();
        for name in &subscription.names {
            let content = match names::group(name) {
                Some(_) => content_without_revision(cluster(name)),
                None => Content::Unknown,
            };
            contents.insert(name.clone(), content);
        }

        if subscription.is_wildcard {
            for state in self.services.values() {
                let offered = state
                    .snapshot
                    .iter()
                    .flat_map(|snapshot| snapshot.clusters.keys());
                // Don't send a by-name cluster until a route needs it. Once sent, keep the cluster,
                // because Envoy stops reporting in-flight requests for removed clusters.
                let is_needed = |name: &&String| {
                    names::routed_by(name) == RoutedBy::Weight
                        || state.routes_to(name)
                        || self.subscription(Type::Endpoints).names.contains(*name)
                        || subscription.was_sent(name)
                };
                for name in offered.chain(state.retained.keys()).filter(is_needed) {
                    contents.insert(name.clone(), content_without_revision(cluster(name)));
                }
            }
        }

        contents
    }

    pub(super) fn endpoints(&self) -> BTreeMap<String, Content> {
        self.subscription(Type::Endpoints)
            .names
            .iter()
            .map(|name| (name.clone(), self.cluster_endpoints(name)))
            .collect()
    }

    fn cluster_endpoints(&self, name: &str) -> Content {
        let Some((service, _)) = names::group(name) else {
            return Content::Unknown;
        };
        let Some(state) = self.services.get(&service) else {
            return Content::Unknown;
        };

        let offered = state.snapshot.as_ref().and_then(|snapshot| {
            let endpoints = snapshot.clusters.get(name)?;
            let sent = SentVersion {
                version: endpoints.resource.version,
                revision: snapshot.revision,
                is_callable: endpoints.is_callable,
            };
            Some((sent, &*endpoints.resource))
        });

        if let Some((sent, resource)) = offered
            && sent.is_callable
        {
            return Content::Known(sent, resource.clone());
        }

        // Retained clusters keep their last endpoints. If those came from a previous stream, send
        // nothing so that the client keeps its copy.
        if let Some(retained) = state.retained.get(name) {
            return match &retained.resource {
                Some(resource) => content_without_revision(Resource::clone(resource)),
                None => Content::Unchanged,
            };
        }

        // Leave the endpoints alone if only an older route uses this cluster. The client will drop
        // the cluster once it accepts the new route.
        let is_subscribed = self.subscription(Type::Cluster).names.contains(name);
        if is_subscribed && !state.routes_to(name) {
            return Content::Unchanged;
        }

        match offered {
            Some((sent, resource)) => Content::Known(sent, resource.clone()),
            // The cluster is unknown. Send an empty endpoint list, or Envoy would keep waiting for
            // endpoints until its timeout.
            None => {
                let empty = resources::no_endpoints(name);
                let sent = SentVersion {
                    version: empty.version,
                    revision: 0,
                    is_callable: false,
                };
                Content::Known(sent, empty)
            }
        }
    }

    pub(super) fn listeners(&self) -> BTreeMap<String, Content> {
        let subscription = self.subscription(Type::Listener);
        let by_name = subscription.names.iter().map(|name| {
            let service = names::service(name);
            let state = service
                .as_ref()
                .and_then(|service| self.services.get(service));
            let content = match (&service, state.and_then(|state| state.snapshot.as_ref())) {
                (Some(service), Some(_)) => {
                    content_without_revision(resources::listener(name, service.as_str()))
                }
                _ => Content::Unknown,
            };
            (name.clone(), content)
        });
        let mut contents: BTreeMap<_, _> = by_name.collect();

        if subscription.is_wildcard
            && let Some(client) = &self.client
            && let Some(listener) = resources::edge_listener(&client.edge)
        {
            contents.insert(EDGE_LISTENER.to_owned(), content_without_revision(listener));
        }
        contents
    }

    pub(super) fn routes(&self) -> BTreeMap<String, Content> {
        let names = self.subscription(Type::Route).names.iter();
        let contents = names.map(|name| {
            let content = match name.as_str() {
                EDGE_ROUTE => self.edge_route(),
                name => self.route(name),
            };
            (name.clone(), content)
        });
        contents.collect()
    }

    fn route(&self, name: &str) -> Content {
        let service = ServiceName::parse(name).ok();
        let envoy = self.client.as_ref().filter(|client| client.is_envoy());
        let edge = envoy.map(|envoy| &envoy.edge);
        match service.as_ref().and_then(|service| self.host(service)) {
            Some(host) => content_without_revision(resources::route(host, edge)),
            None => Content::Unknown,
        }
    }

    fn host<'a>(&'a self, service: &'a ServiceName) -> Option<Host<'a>> {
        Some(Host {
            service: service.as_str(),
            routing: &self.services.get(service)?.sendable.as_ref()?.routing,
        })
    }

    fn edge_route(&self) -> Content {
        let Some(client) = &self.client else {
            return Content::Unknown;
        };
        let hosts: Vec<Host<'_>> = self
            .edge_services()
            .filter_map(|service| self.host(service))
            .collect();
        content_without_revision(resources::edge_route(&hosts, &client.edge))
    }
}

/// Wraps a resource that isn't tied to a revision.
fn content_without_revision(resource: Resource) -> Content {
    let sent = SentVersion {
        version: resource.version,
        revision: 0,
        is_callable: true,
    };
    Content::Known(sent, resource)
}
