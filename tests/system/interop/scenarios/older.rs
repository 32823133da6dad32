//! Tests that both the latest and an older version of grpc-js-xds honor the weights.

use std::path::Path;

use trimtab_tests::eventually::wait_until;

use crate::binomial_test::is_plausible;
use crate::callers::{GRPC_JS_XDS, GRPC_JS_XDS_1_14_0, TestEnv, program};
use crate::fixture::Fixture;
use crate::installs::Installs;
use crate::requests::Requests;

/// Sample size per client version.
const REQUESTS: usize = 1_000;

pub(crate) fn run(installs: &Installs, directory: &Path) {
    let mut fixture = Fixture::single(directory);
    fixture.add("v1", "v1-1");
    fixture.add("v2", "v2-1");
    fixture.admin.weights(&[("v1", 50), ("v2", 50)]);
    let test_env = TestEnv {
        installs,
        registry: &fixture.registry,
        directory,
    };
    for client in [GRPC_JS_XDS_1_14_0, GRPC_JS_XDS] {
        let requests = Requests::default();
        let _running = program::grpc_js(&test_env, client, &requests);
        let newest = wait_until(client, || requests.newest(REQUESTS, 0.0));
        let failure = newest.iter().find_map(|call| call.error.as_ref());
        assert!(failure.is_none(), "{client}: {failure:?}");
        let hits = newest.iter().filter(|call| call.is_to("v2")).count();
        println!("  {client}: {hits} of {REQUESTS} to v2");
        assert!(is_plausible(hits as u64, REQUESTS as u64, 0.5), "{client}");
    }
}
