//! Dropping a client must stop its tasks, connections and keepalives.

use futures_util::FutureExt;
use tempfile::TempDir;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::runtime::{Handle, Runtime};
use trimtab_client::{Client, RequestErrorKind};
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService};
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::{WAIT_TIMEOUT, until};
use trimtab_tests::instance::Instance;

use crate::watching::call;

fn tasks() -> usize {
    Handle::current().metrics().num_alive_tasks()
}

/// Starts a registry on a separate runtime, so that `tasks` only counts the client's tasks.
async fn registry_on_own_runtime() -> (FakeRegistry, Runtime) {
    let runtime = Runtime::new().unwrap();
    let registry = runtime.spawn(FakeRegistry::start());
    (registry.await.unwrap().unwrap(), runtime)
}

#[tokio::test]
async fn dropped_client_leaks_no_tasks_or_streams() {
    let dir = TempDir::new().unwrap();
    let (registry, runtime) = registry_on_own_runtime().await;
    let mut catalog = FakeService::new("catalog").weight("v1", 10_000);
    let instances = Instance::start_group("v1", 3);
    for instance in &instances {
        catalog.insert_instance(FakeInstance::new(&instance.id, "v1", instance.address()));
    }
    let unreachable = unused_address().to_string();
    catalog.insert_instance(FakeInstance::new("unreachable", "v1", unreachable));
    registry.publish(catalog).unwrap();
    assert_eq!(tasks(), 0);
    for round in 0..3 {
        let client = Client::builder().cache_dir(dir.path());
        let client = client.endpoints(&registry.endpoint()).build().unwrap();
        let balancer = client
            .service("catalog")
            .idempotent(true)
            .connect()
            .await
            .unwrap();
        let picker = client.picker("catalog").connect().await.unwrap();
        let absent = client.service("nothing").connect_lazy().unwrap();
        let registration = client.register("other", "v1", "127.0.0.1:1");
        let registration = registration.start().await.unwrap();
        for _ in 0..20 {
            call(&balancer).await;
            drop(picker.pick().await.unwrap());
        }
        assert!(tasks() > 5, "round {round}: {}", tasks());
        // A canceled request must not leak anything either.
        let in_flight = tokio::spawn({
            let balancer = balancer.clone();
            async move { call(&balancer).await }
        });
        in_flight.abort();
        let _ = in_flight.await;
        drop((absent, registration, client, picker, balancer));
        until("all tasks to exit", || tasks() == 0).await;
    }
    let gone = registry.until("all streams to close", |reported| {
        reported.callers.is_empty()
    });
    gone.await.unwrap();
    runtime.shutdown_background();
}

#[tokio::test]
async fn dropped_client_leaks_no_tasks_when_the_registry_is_down() {
    let client = Client::new(&unused_address().to_string()).unwrap();
    let balancer = client.service("catalog").connect_lazy().unwrap();
    let registering = client.register("catalog", "v1", "127.0.0.1:1").start();
    let registering = tokio::spawn(registering);
    until("attempts to connect", || tasks() > 3).await;
    registering.abort();
    let _ = registering.await;
    drop((balancer, client));
    until("all tasks to exit", || tasks() == 0).await;
}

/// The connection to an instance closes when the last balancer is dropped.
#[tokio::test]
async fn dropped_client_closes_its_connections() {
    let listener = TcpListener::bind(unused_address()).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let registry = FakeRegistry::start().await.unwrap();
    let catalog = FakeService::new("catalog").weight("v1", 10_000);
    let instance = FakeInstance::new("a", "v1", &address);
    registry.publish(catalog.instance(instance)).unwrap();
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    let (mut connection, _) = listener.accept().await.unwrap();
    drop((client, balancer));
    let mut bytes = Vec::new();
    let ended = connection.read_to_end(&mut bytes);
    let ended = tokio::time::timeout(WAIT_TIMEOUT, ended).await;
    assert!(ended.is_ok(), "the connection is still open");
    let gone = registry.until("no watch", |clients| clients.callers.is_empty());
    gone.await.unwrap();
}

#[test]
fn waiting_request_fails_when_the_client_runtime_shuts_down() {
    let client_runtime = Runtime::new().unwrap();
    let picker = client_runtime.block_on(async {
        let client = Client::new(&unused_address().to_string()).unwrap();
        let catalog = client.picker("catalog").wait_for_ready(true);
        catalog.connect_lazy().unwrap()
    });

    Runtime::new().unwrap().block_on(async {
        let mut waiting = Box::pin(picker.pick());
        assert!(waiting.as_mut().now_or_never().is_none());

        client_runtime.shutdown_background();
        let result = tokio::time::timeout(WAIT_TIMEOUT, waiting).await;
        let error = result.expect("the request stops waiting").unwrap_err();
        assert_eq!(error.kind(), RequestErrorKind::RuntimeShutDown, "{error}");
    });
}
