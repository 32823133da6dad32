//! Services that are pinned to fixed addresses.

use axum::Router;
use trimtab_client::{Client, Error, ViewSource};
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService};
use trimtab_tests::certificates::Certificates;
use trimtab_tests::instance::Instance;
use trimtab_tests::traffic::get;

use crate::serving::Running;

#[tokio::test]
async fn only_the_pinned_service_bypasses_the_registry() {
    let registered = Instance::start("v1", "registered");
    let mock = Instance::start("v1", "mock");
    let registry = FakeRegistry::start().await.unwrap();
    for name in ["catalog", "search"] {
        let instance = FakeInstance::new("a", "v1", registered.address());
        let service = FakeService::new(name).weight("v1", 10_000);
        registry.publish(service.instance(instance)).unwrap();
    }

    let client = Client::builder()
        .endpoints(&registry.endpoint())
        .static_addresses("Catalog", &mock.address())
        .build()
        .unwrap();
    for (service, source, instance) in [
        ("catalog", ViewSource::Static, "mock"),
        ("search", ViewSource::Registry, "registered"),
        ("catalog", ViewSource::Static, "mock"),
    ] {
        let balancer = client.service(service).connect().await.unwrap();
        assert_eq!(balancer.source(), Some(source));

        let response = get(&CatalogClient::new(balancer), 1).await;
        assert_eq!(response.unwrap().instance_id, instance);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_with_a_certificate_only_uses_plaintext_if_told_to() {
    let certificates = Certificates::default();
    let builder = |role| Client::builder().tls_dir(certificates.dir_for(role));

    for (role, serves_tls, prefix, succeeds) in [
        ("service/prices", true, "", true),
        ("service/impostor", true, "", false),
        ("service/prices", false, "", false),
        ("service/prices", false, "http://", true),
    ] {
        let instance = builder(role).build().unwrap().instance("prices");
        let instance = instance.register(false).tls(serves_tls);
        let running = Running::start(instance, Router::new()).await;

        let address = format!("{prefix}{}", running.address);
        let client = builder("service/cart").static_addresses("prices", &address);
        let http = client.build().unwrap().http().build_reqwest().unwrap();

        let result = http.get("http://prices.trimtab/").send().await;
        assert_eq!(result.is_ok(), succeeds, "{role} at {address}: {result:?}");
    }
}

#[tokio::test]
async fn invalid_addresses_are_rejected_on_startup() {
    for address in [
        "",
        "localhost",
        ":80",
        "https://localhost:1",
        "localhost:1/v1",
        "localhost:1,cart=localhost:2",
    ] {
        let client = Client::builder()
            .static_addresses("prices", address)
            .build();
        assert!(matches!(client, Err(Error::Invalid(_))), "{address}");
    }
}
