//! Tests that callers route around a dead release even when the registry has lost quorum and can't
//! remove its instances.

use std::path::Path;

use trimtab_tests::eventually::wait_until;

use crate::callers::Kind;
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::requests::now;

const XDS_CLIENTS: [Kind; 5] = [
    Kind::Grpcio,
    Kind::GrpcJs,
    Kind::GrpcGo,
    Kind::GrpcJava,
    Kind::Envoy,
];

/// At least 15 s of traffic, enough for the surviving replica to close and reopen its xDS port.
const REQUESTS: usize = 15 * 300;

pub(crate) fn run(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::replicated(directory);
    for (group, id) in [
        ("v1", "v1-1"),
        ("v1", "v1-2"),
        ("v2", "v2-1"),
        ("v2", "v2-2"),
    ] {
        fixture.add(group, id);
    }
    fixture.call(&XDS_CLIENTS, installs);
    fixture.admin.weights(&[("v1", 50), ("v2", 50)]);
    for id in [1, 2] {
        fixture.registry.kill(id);
    }
    let died = now();
    for id in ["v2-1", "v2-2"] {
        fixture.instances.kill(id);
    }
    for caller in &fixture.callers {
        let last =
            fixture.wait_for_convergence(caller, died, "to call the other release", |call| {
                call.error.is_none()
            });
        println!("  {}: last error after {last:.1} s", caller.kind);
    }
    let settled = now();
    for caller in &fixture.callers {
        let what = format!("{REQUESTS} requests from {}", caller.kind);
        let requests = wait_until(&what, || caller.requests.newest(REQUESTS, settled));
        let failed = requests.iter().filter(|call| call.error.is_some());
        println!(
            "  {}: {} of {REQUESTS} failed since",
            caller.kind,
            failed.clone().count()
        );
        assert_eq!(failed.count(), 0, "{}", caller.kind);
    }
}
