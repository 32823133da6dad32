//! An Envoy refuses its listener, because another process uses the port. The status of the service
//! shows the error.

use std::net::TcpListener;
use std::path::Path;

use trimtab_tests::eventually::wait_until;

use crate::callers::{Ground, edge};
use crate::installs::Installs;
use crate::instances::SERVICE;
use crate::stage::Stage;

pub(crate) fn play(installs: &Installs, directory: &Path) {
    let mut stage = Stage::single(directory);
    stage.add("v1", "v1-1");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = taken.local_addr().expect("bound").to_string();
    let ground = Ground {
        installs,
        registry: &stage.registry,
        directory,
    };
    let _envoy = edge::run(&ground, "edge", &address, &[SERVICE]);
    let refusal = wait_until("the refusal in the status", || {
        let callers = stage.console.status()?.third_party_callers.into_iter();
        callers
            .map(|caller| caller.nack_message)
            .find(|refusal| !refusal.is_empty())
    });
    assert!(refusal.contains("in use"), "{refusal}");
    println!("  {refusal}");
}
