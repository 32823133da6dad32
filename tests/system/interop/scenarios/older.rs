//! Both versions of grpc-js-xds follow the weights.

use std::path::Path;

use trimtab_tests::eventually::wait_until;

use crate::binomial_test::is_plausible;
use crate::callers::{GRPC_JS_XDS, GRPC_JS_XDS_1_14_0, Ground, program};
use crate::calls::Calls;
use crate::installs::Installs;
use crate::stage::Stage;

/// The number of calls that are checked for each version of the Node.js client.
const CALLS: usize = 1_000;

pub(crate) fn play(installs: &Installs, directory: &Path) {
    let mut stage = Stage::single(directory);
    stage.add("v1", "v1-1");
    stage.add("v2", "v2-1");
    stage.console.weights(&[("v1", 50), ("v2", 50)]);
    let ground = Ground {
        installs,
        registry: &stage.registry,
        directory,
    };
    for client in [GRPC_JS_XDS_1_14_0, GRPC_JS_XDS] {
        let calls = Calls::default();
        let _running = program::grpc_js(&ground, client, &calls);
        let newest = wait_until(client, || calls.newest(CALLS, 0.0));
        let failure = newest.iter().find_map(|call| call.error.as_ref());
        assert!(failure.is_none(), "{client}: {failure:?}");
        let hits = newest.iter().filter(|call| call.is_to("v2")).count();
        println!("  {client}: {hits} of {CALLS} to v2");
        assert!(is_plausible(hits as u64, CALLS as u64, 0.5), "{client}");
    }
}
