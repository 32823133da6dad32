//! Traffic to an instance that rejects requests immediately, while its peers take time to respond.

use std::time::Duration;

use axum::Router;
use futures_util::{StreamExt, stream};
use http::StatusCode;
use tonic::Code;
use trimtab_client::explain::Verdict;
use trimtab_client::{Balancer, Client};
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService};
use trimtab_tests::eventually::until;
use trimtab_tests::instance::{Behavior, Instance};
use trimtab_tests::traffic::get;

use crate::http_requests::serve_http1;

const REQUESTS: u64 = 600;
const CONCURRENCY: usize = 30;

/// How long the healthy instances take to respond.
const WORK: Duration = Duration::from_millis(50);

/// Round robin would lose a third of the requests.
const LOST_MAX: u64 = REQUESTS / 4;

async fn publish(addresses: impl Iterator<Item = String>) -> FakeRegistry {
    let mut service = FakeService::new("catalog").weight("v1", 10_000);
    for (id, address) in addresses.enumerate() {
        service = service.instance(FakeInstance::new(id.to_string(), "v1", address));
    }

    let registry = FakeRegistry::start().await.unwrap();
    registry.publish(service).unwrap();
    registry
}

/// Sends the requests and returns how many were lost. `send` returns `true` on success.
async fn count_lost<F: Future<Output = bool>>(send: impl FnMut(u64) -> F) -> u64 {
    let responses = stream::iter(0..REQUESTS).map(send);
    let results: Vec<bool> = responses.buffer_unordered(CONCURRENCY).collect().await;
    results.into_iter().map(|is_ok| u64::from(!is_ok)).sum()
}

/// Waits until the load reports, which canary analysis relies on, include every rejection.
async fn wait_until_reported(registry: &FakeRegistry, lost: u64) {
    let reported = registry.until("the rejections to be reported", |clients| {
        let load = clients.load("catalog", "v1");
        load.errors + load.client_errors == lost
    });
    reported.await.unwrap();
}

fn all_are_active(balancer: &Balancer) -> bool {
    let instances = &balancer.explain().groups[0].instances;
    instances
        .iter()
        .all(|instance| instance.verdict == Verdict::Active)
}

fn none_are_ejected(balancer: &Balancer) -> bool {
    let instances = &balancer.explain().groups[0].instances;
    instances
        .iter()
        .all(|instance| matches!(instance.verdict, Verdict::Active | Verdict::Avoided))
}

#[tokio::test]
async fn grpc_instance_that_fails_fast_gets_less_than_its_share() {
    for (code, may_be_ejected) in [
        (Code::Unavailable, true),
        (Code::ResourceExhausted, false),
        (Code::Unimplemented, false),
        (Code::Cancelled, false),
    ] {
        let instances = Instance::start_group("v1", 3);
        instances[0].set_behavior(Behavior::Fails(code));
        instances[1].set_behavior(Behavior::RespondsAfter(WORK));
        instances[2].set_behavior(Behavior::RespondsAfter(WORK));
        let registry = publish(instances.iter().map(Instance::address)).await;

        let client = Client::new(&registry.endpoint()).unwrap();
        let balancer = client.service("catalog").connect().await.unwrap();
        until("all instances to connect", || all_are_active(&balancer)).await;

        let catalog = &CatalogClient::new(balancer.clone());
        let lost = count_lost(|item_id| async move { get(catalog, item_id).await.is_ok() }).await;

        assert!((1..=LOST_MAX).contains(&lost), "{code:?}: lost {lost}");
        assert!(may_be_ejected || none_are_ejected(&balancer), "{code:?}");
        wait_until_reported(&registry, lost).await;
    }
}

#[tokio::test]
async fn http_instance_that_fails_fast_gets_less_than_its_share() {
    for status in [
        StatusCode::SERVICE_UNAVAILABLE,
        StatusCode::TOO_MANY_REQUESTS,
        StatusCode::NOT_FOUND,
        StatusCode::FOUND,
    ] {
        let rejects = Router::new().fallback(move || async move { status });
        let works = Router::new().fallback(|| tokio::time::sleep(WORK));
        let servers = [rejects, works.clone(), works].map(serve_http1);
        let registry = publish(servers.iter().map(|server| server.address())).await;

        let client = Client::new(&registry.endpoint()).unwrap();
        let http = &client.http().build_reqwest().unwrap();
        let lost = count_lost(|_| async move {
            let response = http.get("http://catalog.trimtab/").send().await;
            response.unwrap().status().is_success()
        })
        .await;

        assert!((1..=LOST_MAX).contains(&lost), "{status}: lost {lost}");
        if !status.is_redirection() {
            wait_until_reported(&registry, lost).await;
        }
    }
}
