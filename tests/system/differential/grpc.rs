//! gRPC servers that recycle connections or are slow to accept them.

use std::time::Duration;

use trimtab_client::Client;
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_testing::FakeInstance;
use trimtab_tests::instance::Instance;
use trimtab_tests::process::Signal;
use trimtab_tests::traffic::get;

use crate::clients::{Kind, assert_no_failures, load, registry_with};
use crate::servers::Server;

/// Starts a gRPC server behind nginx, which sends GOAWAY every 10 requests.
async fn nginx() -> (Server, Instance) {
    let backend = Instance::start("v1", "a");
    let directives = format!(
        "keepalive_requests 10; location / {{ grpc_pass {}; }}",
        backend.address()
    );
    (Server::nginx("http2", &directives).await, backend)
}

/// Sends RPCs at 12.5 per second.
async fn send_rpcs(kind: Kind, address: &str, count: u32) -> Vec<String> {
    let gap = Duration::from_millis(80);
    let request = GetItemRequest { item_id: 1 };

    match kind {
        Kind::Plain => {
            let endpoint = tonic::transport::Endpoint::new(format!("http://{address}"));
            let channel = endpoint.unwrap().connect_lazy();
            let rpc = || {
                let mut catalog = CatalogClient::new(channel.clone());
                async move { catalog.get_item(request).await }
            };
            load(count, gap, rpc).await
        }
        Kind::Trimtab => {
            let registry = registry_with(&[address]).await;
            let client = Client::new(&registry.endpoint()).unwrap();
            let balancer = client.service("app").connect_lazy().unwrap();
            let rpc = || {
                let mut catalog = CatalogClient::new(balancer.clone());
                async move { catalog.get_item(request).await }
            };
            load(count, gap, rpc).await
        }
    }
}

#[tokio::test]
async fn rpcs_survive_frequent_goaways() {
    let (nginx, _backend) = nginx().await;
    assert_no_failures(async |kind| send_rpcs(kind, &nginx.address, 100).await).await;
}

#[tokio::test]
async fn goaway_does_not_divert_traffic_to_the_standby_release() {
    let (nginx, _backend) = nginx().await;
    let standby = Instance::start("v0", "standby");
    let registry = registry_with(&[&nginx.address]).await;
    for group in ["v0", "v1"] {
        let changed = registry.change("app", |service| {
            service.insert_instance(FakeInstance::new("standby", "v0", standby.address()));
            service.set_weights(&[(group, 10_000)]);
        });
        changed.unwrap();
    }

    let client = Client::new(&registry.endpoint()).unwrap();
    let catalog = CatalogClient::new(client.service("app").connect().await.unwrap());
    for _ in 0..100 {
        assert_eq!(get(&catalog, 1).await.unwrap().group, "v1");
    }
}

#[tokio::test]
async fn rpcs_wait_for_a_server_that_is_paused_during_the_handshake() {
    assert_no_failures(async |kind| {
        let (nginx, _backend) = nginx().await;
        nginx.process.signal(Signal::STOP);

        let resume = async {
            tokio::time::sleep(Duration::from_secs(3)).await;
            nginx.process.signal(Signal::CONT);
        };
        tokio::join!(send_rpcs(kind, &nginx.address, 5), resume).0
    })
    .await;
}
