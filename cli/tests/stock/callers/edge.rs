//! An Envoy as an edge proxy. Its only configuration is the output of `trimtab xds bootstrap`.

use std::net::TcpStream;

use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::process::{Process, command};

use crate::callers::Ground;
use crate::instances::SERVICE;

/// A running Envoy.
#[derive(Debug)]
pub(crate) struct Edge {
    address: String,
    _process: Process,
}

impl Edge {
    /// Starts an Envoy, and waits until it accepts connections.
    pub(crate) fn start(ground: &Ground<'_>, name: &str) -> Self {
        Edge::start_with(ground, name, &[SERVICE])
    }

    /// As [`Edge::start`], with these further arguments of `trimtab xds bootstrap`.
    pub(crate) fn start_with(ground: &Ground<'_>, name: &str, flags: &[&str]) -> Self {
        let address = unused_address().to_string();
        let process = run(ground, name, &address, flags);
        wait_until("the edge to listen", || TcpStream::connect(&address).ok());
        Edge {
            address,
            _process: process,
        }
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// The address as a URL, for HTTP/1.1 calls.
    pub(crate) fn http(&self) -> String {
        format!("http://{}", self.address)
    }
}

/// Starts an Envoy that listens on `address`. Does not wait for it.
pub(crate) fn run(ground: &Ground<'_>, name: &str, address: &str, flags: &[&str]) -> Process {
    let arguments = ["xds", "bootstrap", "--for", "envoy", "--listen", address];
    let arguments = [&arguments, flags].concat();
    let path = ground.directory.join(format!("{name}.json"));
    std::fs::write(&path, ground.registry.print(&arguments)).expect("written");
    let mut envoy = command(&ground.installs.envoy);
    envoy.arg("--config-path").arg(path);
    // One worker thread, because the other clients run on the same two cores.
    envoy.args([
        "--disable-hot-restart",
        "--concurrency",
        "1",
        "--log-level",
        "warning",
    ]);
    Process::start(name, envoy, ground.directory, |_| {})
}
