//! The standard gRPC health and reflection services.

use std::net::SocketAddr;

use prost::Message as _;
use prost_types::FileDescriptorProto;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus::{self, NotServing, Serving};
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use trimtab_server::node::Node;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;

fn channel(address: SocketAddr) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    endpoint.expect("a valid address").connect_lazy()
}

fn request(check: &str) -> HealthCheckRequest {
    HealthCheckRequest {
        service: check.to_owned(),
    }
}

async fn health(address: SocketAddr, check: &str) -> Result<ServingStatus, Code> {
    let mut client = HealthClient::new(channel(address));
    match client.check(request(check)).await {
        Ok(response) => Ok(response.into_inner().status()),
        Err(status) => Err(status.code()),
    }
}

async fn wait_for_health(address: SocketAddr, check: &str, expected: ServingStatus) {
    let query = async || health(address, check).await.ok();
    eventually(check, query, |status| *status == Some(expected)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_without_quorum_stays_ready_until_it_restarts() {
    let mut cluster = Cluster::start(3).await;
    let address = cluster.address(1);
    wait_for_health(address, "quorum", Serving).await;
    assert_eq!(health(address, "cart").await, Err(Code::NotFound));

    cluster.stop(2).await;
    cluster.stop(3).await;
    wait_for_health(address, "quorum", NotServing).await;
    for check in ["", "readiness", "liveness"] {
        assert_eq!(health(address, check).await, Ok(Serving), "{check:?}");
    }

    // After a restart, the replica needs a quorum to catch up before it's ready again.
    cluster.stop(1).await;
    cluster.restart(1).await;
    wait_for_health(address, "liveness", Serving).await;
    assert_eq!(health(address, "").await, Ok(NotServing));
    cluster.restart(2).await;
    wait_for_health(address, "", Serving).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_waits_for_a_cluster_is_alive_and_not_ready() {
    let mut cluster = Cluster::start(1).await;
    let address = cluster.reserve(2);
    let joining = tokio::spawn(Node::start(cluster.join_config(2)));
    wait_for_health(address, "liveness", Serving).await;
    assert_eq!(health(address, "").await, Ok(NotServing));
    joining.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn health_watch_reports_the_shutdown_and_ends() {
    let mut cluster = Cluster::start(1).await;
    let mut client = HealthClient::new(channel(cluster.address(1)));
    let watch = client.watch(request("")).await;
    let mut watch = watch.expect("a stream").into_inner();
    let mut next = async || {
        let response = watch.message().await.expect("no error");
        response.map(|response| response.status())
    };
    assert_eq!(next().await, Some(Serving));
    cluster.stop(1).await;
    assert_eq!(next().await, Some(NotServing));
    assert_eq!(next().await, None);
}

async fn reflect(channel: &Channel, request: MessageRequest) -> MessageResponse {
    let requests = tokio_stream::once(ServerReflectionRequest {
        host: String::new(),
        message_request: Some(request),
    });
    let mut client = ServerReflectionClient::new(channel.clone());
    let responses = client.server_reflection_info(requests).await;
    let response = responses.expect("a stream").into_inner().message().await;
    let response = response.expect("no error").expect("a response");
    response.message_response.expect("a result")
}

#[tokio::test(flavor = "multi_thread")]
async fn reflection_describes_the_public_services_with_all_their_imports() {
    let cluster = Cluster::start_secure(1).await;
    let channel = cluster.channel_as(1, "reader");
    let listed = reflect(&channel, MessageRequest::ListServices(String::new())).await;
    let MessageResponse::ListServicesResponse(listed) = listed else {
        panic!("{listed:?}");
    };
    let services = listed.service.into_iter();
    let mut services: Vec<String> = services.map(|service| service.name).collect();
    services.sort();
    let expected = [
        "grpc.health.v1.Health",
        "grpc.reflection.v1.ServerReflection",
        "trimtab.v1.Cluster",
        "trimtab.v1.Discovery",
        "trimtab.v1.Registration",
        "trimtab.v1.Rollouts",
        "trimtab.v1.Routing",
        "trimtab.v1.Sources",
    ];
    assert_eq!(services, expected);

    let error_details = "google.rpc.ErrorInfo".to_owned();
    let symbols = services.into_iter().chain([error_details]);
    let mut requests: Vec<_> = symbols.map(MessageRequest::FileContainingSymbol).collect();
    while let Some(request) = requests.pop() {
        let MessageResponse::FileDescriptorResponse(found) = reflect(&channel, request).await
        else {
            panic!("the response has no file");
        };
        let file = FileDescriptorProto::decode(&found.file_descriptor_proto[0][..]);
        let imports = file.expect("a descriptor").dependency.into_iter();
        requests.extend(imports.map(MessageRequest::FileByFilename));
    }
}
