//! Load reports for healthy releases and for each kind of failure.

use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Empty};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::Code;
use tower::{BoxError, ServiceExt};
use trimtab_client::explain::ConnectionState;
use trimtab_client::{BalancerBuilder, Client};
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService, InstanceStatus, ReportedLoad};
use trimtab_tests::address::unused_address;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;
use trimtab_tests::instance::{Behavior, Instance};
use trimtab_tests::traffic::{Catalog, Traffic, get};

use crate::watching::call;

/// One instance each of v1 and v2, with traffic split evenly.
struct Releases {
    registry: FakeRegistry,
    client: Client,
    v1: Instance,
    v2: Instance,
}

impl Releases {
    async fn start() -> Self {
        let registry = FakeRegistry::start().await.unwrap();
        let (v1, v2) = (Instance::start("v1", "a"), Instance::start("v2", "b"));
        let catalog = FakeService::new("catalog")
            .weight("v1", 5_000)
            .weight("v2", 5_000)
            .instance(FakeInstance::new("a", "v1", v1.address()))
            .instance(FakeInstance::new("b", "v2", v2.address()));
        registry.publish(catalog).unwrap();
        Self {
            client: Client::new(&registry.endpoint()).unwrap(),
            registry,
            v1,
            v2,
        }
    }

    async fn catalog(&self, configure: fn(BalancerBuilder) -> BalancerBuilder) -> Catalog {
        CatalogClient::new(
            configure(self.client.service("catalog"))
                .connect()
                .await
                .unwrap(),
        )
    }
}

/// Waits until a group's reported load satisfies `condition`, and returns it.
async fn reported(
    registry: &FakeRegistry,
    group: &str,
    condition: impl Fn(ReportedLoad) -> bool,
) -> ReportedLoad {
    let clients = registry.until("the report", |clients| {
        condition(clients.load("catalog", group))
    });
    clients.await.unwrap().load("catalog", group)
}

/// Starts a server that writes `response` and disconnects, or hangs if it's `None`.
async fn raw_server(response: Option<&'static str>) -> String {
    let listener = TcpListener::bind(unused_address()).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let _ = stream.read(&mut [0; 1_024]).await;
                let _ = match response {
                    Some(response) => stream.write_all(response.as_bytes()).await,
                    None => std::future::pending().await,
                };
            });
        }
    });
    address
}

#[tokio::test]
async fn http_client_reports_each_kind_of_response() {
    for (response, errors, client_errors) in [
        (Some("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok"), 0, 0),
        (Some("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok"), 1, 0),
        (Some("HTTP/1.1 200 OK\r\ngrpc-status: 13\r\n\r\n"), 1, 0),
        (Some("HTTP/1.1 404 Not Found\r\n\r\n"), 0, 1),
        (Some("HTTP/1.1 429 Too Many Requests\r\n\r\n"), 1, 0),
        (Some("not HTTP\r\n\r\n"), 1, 0),
        (Some(""), 1, 0),
        (None, 1, 0),
    ] {
        let registry = FakeRegistry::start().await.unwrap();
        let instance = FakeInstance::new("a", "v1", raw_server(response).await);
        let catalog = FakeService::new("catalog").weight("v1", 10_000);
        registry.publish(catalog.instance(instance)).unwrap();
        let client = Client::new(&registry.endpoint()).unwrap();
        let http = client.http().build_service().unwrap();
        // Use POST, because a GET that receives no response would be retried.
        let request = Request::post("http://catalog.trimtab/").body(Empty::<Bytes>::new());
        let get = async {
            let body = http.clone().oneshot(request?).await?.into_body();
            Ok::<_, BoxError>(body.collect().await?)
        };
        let limit = Duration::from_millis(response.map_or(2_000, |_| 60_000));
        let _ = timeout(limit, get).await;

        let load = reported(&registry, "v1", |load| load.requests > 0).await;
        let counts = (load.requests, load.errors, load.client_errors);
        assert_eq!(counts, (1, errors, client_errors), "{response:?}");
        assert_eq!(registry.clients().instance_errors("catalog", "a"), errors);
    }
}

#[tokio::test]
async fn unimplemented_counts_as_a_client_error() {
    let releases = Releases::start().await;
    releases
        .v2
        .set_behavior(Behavior::Fails(Code::Unimplemented));
    let catalog = releases.catalog(|builder| builder).await;
    for item_id in 0..40 {
        let _ = get(&catalog, item_id).await;
    }
    let requests = releases.v2.requests();
    let load = reported(&releases.registry, "v2", |load| load.requests == requests).await;
    assert_eq!((load.errors, load.client_errors), (0, requests));
}

#[tokio::test]
async fn failed_attempt_counts_and_its_retry_in_another_group_does_not() {
    let releases = Releases::start().await;
    releases.v2.set_behavior(Behavior::Fails(Code::Internal));
    let balancer = releases
        .client
        .service("catalog")
        .idempotent(true)
        .connect()
        .await
        .unwrap();
    // Until both instances are connected, a retry could land on v2 again.
    eventually(
        "both connections",
        async || balancer.explain(),
        |explained| {
            let mut instances = explained.groups.iter().flat_map(|group| &group.instances);
            instances.all(|instance| instance.connection == Some(ConnectionState::Connected))
        },
    )
    .await;
    let catalog = CatalogClient::new(balancer);
    for item_id in 0..40 {
        get(&catalog, item_id).await.unwrap();
    }
    let failed = releases.v2.requests();
    assert_eq!(releases.v1.requests(), 40);
    reported(&releases.registry, "v2", |load| load.errors == failed).await;
    let v1 = reported(&releases.registry, "v1", |load| {
        load.requests >= 40 - failed
    })
    .await;
    assert_eq!(v1.requests, 40 - failed);
}

#[tokio::test]
async fn hung_requests_are_reported_as_errors_while_still_in_flight() {
    let releases = Releases::start().await;
    releases.v2.set_behavior(Behavior::Hangs);
    let catalog = releases.catalog(|builder| builder).await;
    for item_id in 0..10 {
        let catalog = catalog.clone();
        tokio::spawn(async move { get(&catalog, item_id).await });
    }
    let load = reported(&releases.registry, "v2", |load| load.errors > 0).await;
    assert_eq!(load.requests, load.errors);
    assert!(releases.v2.in_flight() > 0);
}

#[tokio::test]
async fn hedges_do_not_hide_a_release_that_hangs() {
    let releases = Releases::start().await;
    releases.v2.set_behavior(Behavior::Hangs);
    let hedged = |builder: BalancerBuilder| {
        let builder = builder.hedge_after(Duration::from_millis(20));
        builder.idempotent(true)
    };
    let _traffic = Traffic::start(&releases.catalog(hedged).await, 1);
    let load = reported(&releases.registry, "v2", |load| load.errors >= 5).await;
    assert_eq!(load.requests, load.errors);
}

#[tokio::test]
async fn disconnected_group_is_reported_as_unreachable() {
    let refuses = FakeInstance::new("b", "v2", unused_address().to_string());
    let is_not_ready = refuses.clone().status(InstanceStatus::Starting);
    let run = async |instance| {
        let releases = Releases::start().await;
        let changed = releases
            .registry
            .change("catalog", |catalog| catalog.insert_instance(instance));
        changed.unwrap();
        let traffic = Traffic::start(&releases.catalog(|builder| builder).await, 1);
        let load = reported(&releases.registry, "v2", |load| load.unreachable >= 5).await;
        assert_eq!(load.requests, 0);
        assert_eq!(
            releases
                .registry
                .clients()
                .load("catalog", "v1")
                .unreachable,
            0
        );
        traffic.stop_and_assert_no_failures().await;
    };
    tokio::join!(run(refuses), run(is_not_ready));
}

#[tokio::test(flavor = "multi_thread")]
async fn final_report_is_sent_on_balancer_drop_or_runtime_shutdown() {
    let cluster = Cluster::start(1).await;
    let instance = Instance::start("v1", "a");
    let address = instance.address();
    cluster.register_at(1, "catalog", "v1", "a", &address).await;
    let three_requests = async |client: &Client| {
        let balancer = client.service("catalog").connect().await.unwrap();
        for _ in 0..3 {
            call(&balancer).await;
        }
        balancer
    };
    let client = Client::new(&cluster.endpoints()).unwrap();
    drop(three_requests(&client).await);
    for mut runtime in [Builder::new_current_thread(), Builder::new_multi_thread()] {
        for outlives_runtime in [false, true] {
            let (runtime, endpoints) = (runtime.enable_all().build(), cluster.endpoints());
            let main = async move {
                let balancer = three_requests(&Client::new(&endpoints).unwrap()).await;
                outlives_runtime.then_some(balancer)
            };
            let process = spawn_blocking(|| runtime.unwrap().block_on(main));
            process.await.unwrap();
        }
    }
    let operator = cluster.operator();
    let requests = async || {
        let status = operator.describe("catalog").await.unwrap();
        status.group("v1").unwrap().requests
    };
    eventually("all calls", requests, |requests| *requests == 15).await;
}
