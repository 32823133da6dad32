//! Tests that the service status shows the error when Envoy rejects a listener whose port is taken.

use std::net::TcpListener;
use std::path::Path;

use trimtab_tests::eventually::wait_until;

use crate::callers::{TestEnv, edge};
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::instances::SERVICE;

pub(crate) fn run(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    fixture.add("v1", "v1-1");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = taken.local_addr().expect("bound").to_string();
    let test_env = TestEnv {
        installs,
        registry: &fixture.registry,
        directory,
    };
    let _envoy = edge::run(&test_env, "edge", &address, &[SERVICE]);
    let rejection = wait_until("the NACK in the status", || {
        let callers = fixture.admin.status()?.third_party_callers.into_iter();
        callers
            .map(|caller| caller.nack_message)
            .find(|rejection| !rejection.is_empty())
    });
    assert!(rejection.contains("in use"), "{rejection}");
    println!("  {rejection}");
}
