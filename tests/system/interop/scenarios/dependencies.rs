//! Tests that every client identifies its own release, so its traffic appears as a dependency.

use std::path::Path;

use serde_json::Value;
use trimtab_tests::eventually::wait_until;

use crate::callers::probe::{Probe, Request, Setup};
use crate::callers::{Kind, plain};
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::instances::SERVICE;
use crate::table::{self, Cell};

pub(crate) fn run(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    fixture.add("v1", "v1-1");
    let probes = Kind::CLIENTS.map(|kind| {
        let setup = Setup {
            part_of: Some(&format!("shop/{kind:?}")),
            ..Setup::default()
        };
        Probe::start(kind, &fixture.test_env(installs), &setup)
    });
    let http = fixture.registry.port(1, "http");
    table::row("identifies its own service and release", &probes, |probe| {
        let group = format!("{:?}", probe.kind);
        wait_until(&format!("requests from shop {group}"), || {
            probe.call(&Request::default());
            let map = map(http);
            let mut all = map["dependencies"].as_array()?.iter();
            let own =
                all.find(|own| own["caller_service"] == "shop" && own["caller_group"] == group)?;
            (own["service"] == SERVICE && own["requests"] != 0 && own["errors"] == 0).then_some(())
        });
        Cell::new("yes".to_owned(), true)
    });
}

pub(super) fn map(http: &str) -> Value {
    // Use HTTP/1.0 so that the body isn't chunked and can be read until EOF.
    let request = format!("GET /api/v1/map HTTP/1.0\r\nhost: {http}\r\n\r\n");
    let response = plain::send(http, &request);
    assert_eq!(response.status, 200);
    serde_json::from_reader(response.connection).expect("JSON")
}
