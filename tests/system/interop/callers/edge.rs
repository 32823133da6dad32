//! Runs Envoy as an edge proxy, configured by `trimtab xds bootstrap`.

use std::net::{SocketAddr, TcpStream};

use serde_json::{Value, json};
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::process::{Process, command};

use crate::callers::TestEnv;
use crate::instances::SERVICE;

/// A running Envoy.
#[derive(Debug)]
pub(crate) struct Edge {
    address: String,
    process: Process,
}

impl Edge {
    /// Starts Envoy and waits until it accepts connections.
    pub(crate) fn start(test_env: &TestEnv<'_>, name: &str) -> Self {
        Edge::start_with(test_env, name, &[SERVICE])
    }

    /// Like [`Edge::start`], but passes `flags` to `trimtab xds bootstrap`.
    pub(crate) fn start_with(test_env: &TestEnv<'_>, name: &str, flags: &[&str]) -> Self {
        let address = unused_address().to_string();
        let process = run(test_env, name, &address, flags);
        Edge::listening(address, process)
    }

    /// Like [`Edge::start_with`], but with a custom listener as described in docs/guides/envoy.md.
    pub(crate) fn with_own_listener(test_env: &TestEnv<'_>, name: &str, flags: &[&str]) -> Self {
        let address = unused_address();
        let arguments = [&["xds", "bootstrap", "--for", "envoy"], flags].concat();
        let printed = test_env.registry.stdout(&arguments);
        let mut bootstrap: Value = serde_json::from_str(&printed).expect("JSON");
        bootstrap["static_resources"]["listeners"] = json!([own_listener(address)]);
        let process = envoy(test_env, name, &bootstrap.to_string());
        Edge::listening(address.to_string(), process)
    }

    fn listening(address: String, process: Process) -> Self {
        wait_until("the edge to listen", || TcpStream::connect(&address).ok());
        Edge { address, process }
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Returns Envoy's peak resident memory.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.id()));
        let status = status.expect("a running process");
        let mut words = status
            .split_whitespace()
            .skip_while(|word| *word != "VmHWM:");
        1_024
            * words
                .nth(1)
                .expect("a size")
                .parse::<u64>()
                .expect("a number")
    }

    /// Returns the listener's `http://` URL.
    pub(crate) fn http(&self) -> String {
        format!("http://{}", self.address)
    }
}

/// Starts Envoy on `address` without waiting for it to listen.
pub(crate) fn run(test_env: &TestEnv<'_>, name: &str, address: &str, flags: &[&str]) -> Process {
    let arguments = ["xds", "bootstrap", "--for", "envoy", "--listen", address];
    let arguments = [&arguments, flags].concat();
    envoy(test_env, name, &test_env.registry.stdout(&arguments))
}

fn own_listener(address: SocketAddr) -> Value {
    let of_type = |name| format!("type.googleapis.com/envoy.extensions.filters.{name}");
    let manager = json!({
        "@type": of_type("network.http_connection_manager.v3.HttpConnectionManager"),
        "stat_prefix": "own",
        "rds": {
            "route_config_name": SERVICE,
            "config_source": { "resource_api_version": "V3", "ads": {} },
        },
        "http_filters": [
            { "name": "trimtab.sticky", "typed_config": { "@type": of_type("http.lua.v3.Lua") } },
            { "name": "router", "typed_config": { "@type": of_type("http.router.v3.Router") } },
        ],
    });
    let socket = json!({ "address": address.ip(), "port_value": address.port() });
    json!({
        "address": { "socket_address": socket },
        "filter_chains": [{ "filters": [{ "name": "http", "typed_config": manager }] }],
    })
}

fn envoy(test_env: &TestEnv<'_>, name: &str, bootstrap: &str) -> Process {
    let path = test_env.directory.join(format!("{name}.json"));
    std::fs::write(&path, bootstrap).expect("written");
    let mut envoy = command(&test_env.installs.envoy);
    envoy.arg("--config-path").arg(path);
    // Use a single worker, since Envoy shares two cores with the other clients.
    envoy.args([
        "--disable-hot-restart",
        "--concurrency",
        "1",
        "--log-level",
        "warning",
    ]);
    Process::start(name, envoy, test_env.directory, |_| {})
}
