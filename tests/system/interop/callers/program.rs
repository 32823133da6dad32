//! Callers that run as subprocesses and print one JSON line per request.

use std::path::PathBuf;
use std::process::Command;

use trimtab_tests::process::{Process, command};

use crate::callers::probe::Setup;
use crate::callers::{Kind, RATE, TestEnv};
use crate::instances::SERVICE;
use crate::requests::Requests;

/// A Python caller for the demo service.
const PYTHON: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/system/interop/callers/caller.py"
);
const IMPATIENT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/system/interop/callers/impatient.py"
);
const JAVASCRIPT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/system/interop/callers/caller.js"
);

/// Options that reduce CPU usage for short-lived JVMs.
pub(crate) const JVM_OPTIONS: [&str; 2] = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"];

/// Environment variable that points gRPC to its bootstrap file.
pub(super) const BOOTSTRAP_VARIABLE: &str = "GRPC_XDS_BOOTSTRAP";

/// Starts a Python caller that connects to the registry over xDS.
pub(crate) fn grpcio(test_env: &TestEnv<'_>, requests: &Requests) -> Process {
    python(
        test_env,
        "grpcio",
        &format!("xds:///{SERVICE}"),
        RATE,
        requests,
    )
}

/// Like [`grpcio`], but enables gRPC keepalives to detect hung instances.
pub(crate) fn grpcio_with_keepalive(test_env: &TestEnv<'_>, requests: &Requests) -> Process {
    let mut python = command(&test_env.installs.python);
    python.args([
        PYTHON,
        &format!("xds:///{SERVICE}"),
        &RATE.to_string(),
        SERVICE,
    ]);
    python.env("KEEPALIVE", "1");
    start(test_env, "grpcio-with-keepalive", python, requests)
}

/// Starts a Node.js caller that connects to the registry using the npm package `xds_client`.
pub(crate) fn grpc_js(test_env: &TestEnv<'_>, xds_client: &str, requests: &Requests) -> Process {
    let mut node = command(&test_env.installs.node);
    let rate = RATE.to_string();
    node.args([JAVASCRIPT, &format!("xds:///{SERVICE}"), &rate, xds_client]);
    node.env("NODE_PATH", &test_env.installs.node_path);
    start(test_env, &xds_client.replace('/', "-"), node, requests)
}

/// Returns the command for the Go or Java probe.
pub(super) fn compiled_probe(
    kind: Kind,
    test_env: &TestEnv<'_>,
    name: &str,
    setup: &Setup<'_>,
) -> Command {
    let mut probe = if kind == Kind::GrpcGo {
        command(test_env.installs.go.join("probe"))
    } else {
        let mut java = command("java");
        java.current_dir(&test_env.installs.java);
        java.args(JVM_OPTIONS)
            .args(["-cp", "classes:lib/*", "Probe"]);
        java
    };
    let servers = test_env.registry.xds();
    let mut flags = setup.bootstrap_flags();
    flags.extend(["--servers", &servers]);
    probe.arg(format!("xds:///{}", setup.target));
    probe.env(BOOTSTRAP_VARIABLE, bootstrap(test_env, name, &flags));
    probe
}

/// Starts the Python caller at `rate` requests per second. `target` is an `xds:` name, a gRPC
/// address or an HTTP/1.1 URL.
pub(crate) fn python(
    test_env: &TestEnv<'_>,
    name: &str,
    target: &str,
    rate: u32,
    requests: &Requests,
) -> Process {
    let mut python = command(&test_env.installs.python);
    python.args([PYTHON, target, &rate.to_string(), SERVICE]);
    start(test_env, name, python, requests)
}

/// Starts a Python caller with a one-second request timeout.
pub(crate) fn impatient(test_env: &TestEnv<'_>, target: &str) -> Process {
    let mut python = command(&test_env.installs.python);
    python.args([IMPATIENT, target]);
    start(test_env, "impatient", python, &Requests::default())
}

fn start(test_env: &TestEnv<'_>, name: &str, mut program: Command, requests: &Requests) -> Process {
    program.env(BOOTSTRAP_VARIABLE, bootstrap(test_env, name, &[]));
    let requests = requests.clone();
    Process::start(name, program, test_env.directory, move |line| {
        let call = serde_json::from_str(&line);
        requests.record(call.unwrap_or_else(|error| panic!("{line:?}: {error}")));
    })
}

/// Writes the output of `trimtab xds bootstrap` to a file, and returns its path.
pub(super) fn bootstrap(test_env: &TestEnv<'_>, name: &str, arguments: &[&str]) -> PathBuf {
    let path = test_env.directory.join(format!("{name}-bootstrap.json"));
    let text = test_env
        .registry
        .stdout(&[&["xds", "bootstrap"], arguments].concat());
    std::fs::write(&path, text).expect("written");
    path
}
