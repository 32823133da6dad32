//! Tests that an RPC can stay idle for 25 seconds without exceeding a gRPC server's ping limit.

use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use tonic::{Response, Status};
use trimtab_client::{BalancerBuilder, Client};
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_proto::demo::v1::{GetItemRequest, GetItemResponse};
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService};
use trimtab_tests::eventually::WAIT_TIMEOUT;
use trimtab_tests::process::{Process, command};

use crate::installs::Installs;
use crate::instances::SERVICE;

const SERVER: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/system/interop/server.py"
);

/// How long the server takes to respond, which is enough for frequent pings to exceed its limit.
const IDLE_SECONDS: &str = "25";
const PING_INTERVAL: Duration = Duration::from_secs(3);

pub(crate) fn run(installs: &Installs, directory: &Path) {
    let mut server = command(&installs.python);
    server.args([SERVER, IDLE_SECONDS]);
    let (sender, lines) = mpsc::channel();
    let _server = Process::start("grpcio-server", server, directory, move |line| {
        // Only the first line is read, after which the receiver may be gone.
        let _ = sender.send(line);
    });
    let port = lines.recv_timeout(WAIT_TIMEOUT).expect("a port");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let registry = FakeRegistry::start().await.expect("a registry");
        let instance = FakeInstance::new("grpcio", "v1", format!("127.0.0.1:{port}"));
        let service = FakeService::new(SERVICE).weight("v1", 10_000);
        registry
            .publish(service.instance(instance))
            .expect("a view");
        let client = Client::new(&registry.endpoint()).expect("a client");
        let with_pings = client.service(SERVICE).keepalive_time(PING_INTERVAL);
        let (answer, rejection) = tokio::join!(call(client.service(SERVICE)), call(with_pings));
        answer.expect("an answer");
        // Confirm that the server really does enforce a ping limit.
        let rejection = rejection.expect_err("too many pings");
        println!(
            "  with a ping every {PING_INTERVAL:?}: {}",
            rejection.message()
        );
    });
}

async fn call(service: BalancerBuilder) -> Result<Response<GetItemResponse>, Status> {
    let balancer = service.connect().await.expect("a balancer");
    let mut catalog = CatalogClient::new(balancer);
    catalog.get_item(GetItemRequest::default()).await
}
