//! Testers and sticky users stay on the new releases along a call chain: gateway, cart, prices.

use std::collections::BTreeMap;

use http::HeaderName;
use tonic::{Request, Response, Status, transport};
use trimtab_client::propagation::{PropagateLayer, Propagated};
use trimtab_client::sticky::StickyKey;
use trimtab_client::{Balancer, Client};
use trimtab_proto::demo::v1::catalog_server::{Catalog, CatalogServer};
use trimtab_proto::demo::v1::{GetItemRequest, GetItemResponse};
use trimtab_tests::address::unused_address;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::instance::Instance;
use trimtab_tests::server::Server;

use crate::rules::{as_tester, send, tester_to};

/// An instance that calls the next service and prepends its own group to the response.
struct Link {
    group: &'static str,
    next: Balancer,
}

#[tonic::async_trait]
impl Catalog for Link {
    async fn get_item(
        &self,
        _: Request<GetItemRequest>,
    ) -> Result<Response<GetItemResponse>, Status> {
        let next = self.next.clone();
        let call = async move { send(&next, Request::new(GetItemRequest::default())).await };
        let others = if self.group == "edge" {
            call.await
        } else {
            let task = tokio::spawn(Propagated::current().scope(call));
            task.await.expect("the task ends")
        };
        Ok(Response::new(GetItemResponse {
            group: format!("{} {}", self.group, others?),
            ..GetItemResponse::default()
        }))
    }
}

async fn start_link(
    cluster: &Cluster,
    service: &str,
    group: &'static str,
    next: Balancer,
) -> Server {
    let server = Server::start(&unused_address().to_string(), |incoming| {
        transport::Server::builder()
            .layer(PropagateLayer::new([HeaderName::from_static("x-tester")]))
            .add_service(CatalogServer::new(Link { group, next }))
            .serve_with_incoming(incoming)
    });
    let address = server.address();
    cluster
        .register_at(1, service, group, group, &address)
        .await;
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn call_chain_stays_on_new_releases_regardless_of_group_names() {
    let cluster = Cluster::start(1).await;
    let client = Client::new(&cluster.endpoints()).expect("a client");
    let balancer =
        async |service: &str| client.service(service).connect().await.expect("a balancer");
    let prices = ["v2", "v10"].map(|group| Instance::start(group, group));
    for instance in &prices {
        let (group, address) = (&instance.group, instance.address());
        cluster
            .register_at(1, "prices", group, group, &address)
            .await;
    }
    let _servers = [
        start_link(&cluster, "cart", "v1", balancer("prices").await).await,
        start_link(&cluster, "cart", "v2", balancer("prices").await).await,
        start_link(&cluster, "gateway", "edge", balancer("cart").await).await,
    ];
    let gateway = balancer("gateway").await;
    let (old, new) = ("edge v1 v2", "edge v2 v10");

    cluster.set_rules("cart", vec![tester_to("v2")]).await;
    cluster.set_rules("prices", vec![tester_to("v10")]).await;
    assert_eq!(send(&gateway, as_tester()).await.expect("a response"), new);
    let plain = || Request::new(GetItemRequest::default());
    assert_eq!(send(&gateway, plain()).await.expect("a response"), old);

    cluster.shift("cart", &[("v1", 8_000), ("v2", 2_000)]).await;
    cluster
        .shift("prices", &[("v2", 8_000), ("v10", 2_000)])
        .await;
    let last = balancer("prices").await;
    let mut users = BTreeMap::<String, u32>::new();
    for user in 0..200 {
        let request = || {
            let mut request = plain();
            let key = StickyKey::new(format!("user-{user}"));
            request.extensions_mut().insert(key);
            request
        };
        let path = send(&gateway, request()).await.expect("a response");
        let direct = send(&last, request()).await.expect("a response");
        assert!(path.ends_with(&direct), "user {user}: {path}, and {direct}");
        *users.entry(path).or_default() += 1;
    }
    assert_eq!(Vec::from_iter(users.keys()), [old, new], "{users:?}");
    assert!((20..=60).contains(&users[new]), "{users:?}");
}
