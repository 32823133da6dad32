//! The callers and instances that keep running throughout a recovery.

use trimtab_client::{Client, Registration};
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_tests::eventually::eventually;
use trimtab_tests::instance::Instance;
use trimtab_tests::traffic::Traffic;

/// Waits for the service to be registered, then starts sending traffic to it.
pub(super) async fn start_caller(endpoints: &str, service: &str) -> Traffic {
    let client = Client::new(endpoints).expect("valid");
    let known = eventually(
        "a replica that knows the service",
        async || client.service(service).connect().await.ok(),
        Option::is_some,
    );
    let balancer = known.await.expect("known");
    Traffic::start(&CatalogClient::new(balancer), 1)
}

/// An instance that stays registered until this value is dropped.
pub(super) struct RegisteredInstance {
    _instance: Instance,
    _registration: Registration,
    _client: Client,
}

pub(super) async fn instance(
    endpoints: &str,
    service: &str,
    group: &str,
    id: &str,
) -> RegisteredInstance {
    let instance = Instance::start(group, id);
    let client = Client::new(endpoints).expect("valid");
    let registration = client.register(service, group, instance.address()).id(id);
    RegisteredInstance {
        _registration: registration.start().await.expect("registered"),
        _instance: instance,
        _client: client,
    }
}
