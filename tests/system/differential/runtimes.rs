//! A shared client whose first request comes from another runtime, as in blocking code.

use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
use trimtab_client::Client;
use trimtab_testing::FakeInstance;
use trimtab_tests::eventually::{WAIT_TIMEOUT, eventually};

use crate::clients::{Http, Kind, registry_with};
use crate::servers::Server;

fn temporary_runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

#[test]
fn client_outlives_the_runtime_of_its_first_request() {
    let main = Runtime::new().unwrap();
    let server = main.block_on(Server::node());

    for kind in [Kind::Plain, Kind::Trimtab] {
        let http = main.block_on(Http::new(kind, &[&server.address]));
        for _ in 0..3 {
            temporary_runtime().block_on(http.post("/", "")).unwrap();
        }
    }
}

#[test]
fn route_changes_arrive_while_the_runtime_of_the_first_request_is_idle() {
    let main = Runtime::new().unwrap();
    let (old, new) = (main.block_on(Server::node()), main.block_on(Server::node()));
    let registry = main.block_on(registry_with(&[&old.address]));
    let client = main.block_on(async { Client::new(&registry.endpoint()).unwrap() });
    let http = Http::through(&client);

    let idle = temporary_runtime();
    idle.block_on(http.get("/")).unwrap();

    let get = async || timeout(WAIT_TIMEOUT, http.get("/")).await.unwrap().unwrap();
    assert_eq!(main.block_on(get()), old.address);

    let switched = registry.change("app", |service| {
        service.insert_instance(FakeInstance::new("new", "v2", &new.address));
        service.set_weights(&[("v2", 10_000)]);
    });
    switched.unwrap();
    main.block_on(eventually("v2", get, |address| *address == new.address));
}
