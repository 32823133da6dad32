//! Serves gRPC and the HTTP API on the main port, once the replica has joined a cluster.

use std::sync::Arc;

use axum::Router;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use trimtab_proto::internal::v1::peer_server::PeerServer;
use trimtab_proto::v1::cluster_server::ClusterServer;
use trimtab_proto::v1::registration_server::RegistrationServer;
use trimtab_proto::v1::rollouts_server::RolloutsServer;
use trimtab_proto::v1::routing_server::RoutingServer;
use trimtab_proto::v1::sources_server::SourcesServer;

use crate::api::Components;
use crate::api::grpc::cluster::ClusterService;
use crate::api::grpc::discovery::DiscoveryService;
use crate::api::grpc::health::HealthService;
use crate::api::grpc::peer::PeerService;
use crate::api::grpc::reflection;
use crate::api::grpc::registration::RegistrationService;
use crate::api::grpc::rollouts::RolloutsService;
use crate::api::grpc::routing::RoutingService;
use crate::api::grpc::sources::SourcesService;
use crate::net::admission::limits::REQUEST_BYTES_MAX;
use crate::net::listener::Acceptor;
use crate::net::port::Port;
use crate::raft::transport::MESSAGE_BYTES_MAX;

pub(crate) async fn serve(
    listener: TcpListener,
    acceptor: Acceptor,
    components: Components,
    http_api: Router,
    closing: CancellationToken,
) {
    let discovery = DiscoveryService::new(components.clone());
    let registration = RegistrationServer::new(RegistrationService::new(components.clone()));
    let routing = RoutingServer::new(RoutingService::new(components.clone()));
    let rollouts = RolloutsServer::new(RolloutsService::new(components.clone()));
    let sources = SourcesServer::new(SourcesService::new(components.clone()));
    let cluster = ClusterServer::new(ClusterService::new(components.clone()));
    let health = HealthService::Member(Box::new(components.clone())).into_server();
    let raft_runtime = components.cluster.peers.raft_runtime().clone();

    let peer = PeerServer::new(PeerService::new(
        components,
        closing.clone(),
        Arc::clone(&acceptor.limit),
    ));

    let routes = reflection::add_to(Routes::new(discovery))
        .add_service(health)
        .add_service(registration.max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(routing.max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(rollouts.max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(sources.max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(cluster.max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(peer.max_decoding_message_size(MESSAGE_BYTES_MAX));

    // Serve HTTP here too, so that `trimtab console` can use the same endpoints as other commands.
    let routes = Routes::from(routes.into_axum_router().merge(http_api));
    acceptor
        .serve(listener, Port::Main, routes, raft_runtime, closing)
        .await;
}
