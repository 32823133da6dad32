//! Tests that every client can address a dark release directly as `GROUP.SERVICE`.

use std::path::Path;

use crate::callers::Kind;
use crate::callers::probe::{Probe, Request, Setup};
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::table::{self, Cell};

const REQUESTS: usize = 10;

pub(crate) fn run(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    fixture.add("v1", "v1-1");
    fixture.add("v2", "v2-1");
    let setup = Setup {
        target: "v2.catalog",
        envoy_flags: &["--group-names"],
        ..Setup::default()
    };
    let probes = Probe::start_each(&Kind::CLIENTS, &fixture.test_env(installs), &setup);
    table::row(
        "requests that reach a dark release by name",
        &probes,
        |probe| {
            let requests = probe.requests(REQUESTS, &Request::default());
            let hits = requests.iter().filter(|call| call.is_to("v2")).count();
            Cell::new(format!("{hits} of {REQUESTS}"), hits == REQUESTS)
        },
    );
}
