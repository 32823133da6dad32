//! Callers that send gRPC requests on demand, either directly or through Envoy.

use std::collections::VecDeque;
use std::iter;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde::Serialize;
use trimtab_tests::address::unused_address;
use trimtab_tests::process::{Process, command, log_file};

use crate::TRIMTAB;
use crate::callers::native::NativeProbe;
use crate::callers::program::{BOOTSTRAP_VARIABLE, bootstrap, compiled_probe};
use crate::callers::{Edge, Kind, TestEnv};
use crate::instances::SERVICE;
use crate::requests::Call;
use crate::table::Column;

const PYTHON: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/system/interop/callers/probe.py"
);
const JAVASCRIPT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/system/interop/callers/probe.js"
);

/// Probe configuration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Setup<'a> {
    /// `SERVICE` or `GROUP.SERVICE`. Sent as the authority when going through Envoy.
    pub(crate) target: &'a str,
    /// The caller's zone, or empty for none.
    pub(crate) zone: &'a str,
    /// The caller's own release, as `SERVICE/GROUP`.
    pub(crate) part_of: Option<&'a str>,
    /// Extra arguments for `trimtab xds bootstrap --for envoy`.
    pub(crate) envoy_flags: &'a [&'a str],
    /// Flags for `trimtab run`. If set, the gRPC client runs under it, with no bootstrap file.
    pub(crate) run_flags: &'a [&'a str],
}

/// A request for a probe to send.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Request {
    pub(crate) headers: Vec<(String, String)>,
    /// Defaults to the `GetItem` method.
    pub(crate) path: Option<String>,
}

/// A probe that runs until dropped.
pub(crate) struct Probe {
    pub(crate) kind: Kind,
    client: Client,
    _edge: Option<Edge>,
}

enum Client {
    Native(NativeProbe),
    /// A subprocess that reads requests and prints results as JSON lines.
    Program(Process),
}

impl Setup<'_> {
    /// Returns the `trimtab xds bootstrap` arguments common to all clients.
    pub(super) fn bootstrap_flags(&self) -> Vec<&str> {
        let mut flags = vec!["--zone", self.zone];
        if let Some(release) = self.part_of {
            flags.extend(["--part-of", release]);
        }
        flags
    }
}

impl Default for Setup<'_> {
    fn default() -> Self {
        Setup {
            target: SERVICE,
            zone: "",
            part_of: None,
            envoy_flags: &[],
            run_flags: &[],
        }
    }
}

impl Request {
    pub(crate) fn with_header(name: &str, value: &str) -> Self {
        Request {
            headers: vec![(name.to_owned(), value.to_owned())],
            path: None,
        }
    }
}

impl Probe {
    /// Starts a probe. gRPC clients connect eagerly, as the docs recommend.
    pub(crate) fn start(kind: Kind, test_env: &TestEnv<'_>, setup: &Setup<'_>) -> Self {
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let name = format!("{kind}-{}", STARTED.fetch_add(1, Ordering::Relaxed));
        let flags = setup.bootstrap_flags();
        let target = format!("xds:///{}", setup.target);
        let start = |mut program: Command, bootstrap: Option<PathBuf>| {
            program.envs(bootstrap.map(|path| (BOOTSTRAP_VARIABLE, path)));
            if !setup.run_flags.is_empty() {
                program = under_run(&program, &name, setup.run_flags);
            }
            program.stderr(log_file(&name, test_env.directory));
            Client::Program(Process::start_with_lines_and_stderr(&name, program))
        };
        let mut python = command(&test_env.installs.python);
        let mut edge = None;
        let client = match kind {
            Kind::Crate => Client::Native(NativeProbe::start(test_env.registry, setup)),
            Kind::GrpcioWithKeepalive => panic!("probes don't support keepalive"),
            Kind::Grpcio => {
                python.args([PYTHON, &target]);
                start(python, Some(bootstrap(test_env, &name, &flags)))
            }
            Kind::GrpcJs => {
                let mut node = command(&test_env.installs.node);
                node.args([JAVASCRIPT, &target]);
                node.env("NODE_PATH", &test_env.installs.node_path);
                start(node, Some(bootstrap(test_env, &name, &flags)))
            }
            Kind::GrpcGo | Kind::GrpcJava => {
                start(compiled_probe(kind, test_env, &name, setup), None)
            }
            Kind::Envoy => {
                let service = setup.target.rsplit('.').next().expect("a name");
                let flags = [&flags[..], setup.envoy_flags, &[service]].concat();
                let edge = edge.insert(Edge::start_with(test_env, &name, &flags));
                python.args([PYTHON, edge.address(), setup.target]);
                start(python, None)
            }
            Kind::Dns => panic!("DNS has no probe"),
        };
        Probe {
            kind,
            client,
            _edge: edge,
        }
    }

    pub(crate) fn start_each(
        kinds: &[Kind],
        test_env: &TestEnv<'_>,
        setup: &Setup<'_>,
    ) -> Vec<Self> {
        let start = |kind: &Kind| Probe::start(*kind, test_env, setup);
        kinds.iter().map(start).collect()
    }

    pub(crate) fn call(&self, request: &Request) -> Call {
        self.begin(request)()
    }

    /// Sends `count` requests sequentially.
    pub(crate) fn requests(&self, count: usize, request: &Request) -> Vec<Call> {
        self.concurrent_requests(count, 1, request)
    }

    /// Sends `count` requests, `concurrency` at a time. Returns the results in completion order.
    pub(crate) fn concurrent_requests(
        &self,
        count: usize,
        concurrency: usize,
        request: &Request,
    ) -> Vec<Call> {
        let mut started = iter::repeat_with(|| self.begin(request)).take(count);
        let mut in_flight: VecDeque<_> = started.by_ref().take(concurrency).collect();
        let mut requests = Vec::new();
        while let Some(next_completed) = in_flight.pop_front() {
            requests.push(next_completed());
            in_flight.extend(started.next());
        }
        requests
    }

    /// Starts a request and returns a closure that waits for any in-flight request to complete.
    fn begin<'a>(&'a self, request: &'a Request) -> Box<dyn FnOnce() -> Call + 'a> {
        match &self.client {
            Client::Native(native) => {
                native.begin(request);
                Box::new(|| native.next_completed())
            }
            Client::Program(program) => {
                program.send_line(&serde_json::to_string(request).expect("JSON"));
                Box::new(|| serde_json::from_str(&program.line()).expect("a call"))
            }
        }
    }
}

/// Wraps a command in `trimtab run`. Probes don't listen, so the instance never becomes ready.
fn under_run(program: &Command, name: &str, flags: &[&str]) -> Command {
    let mut run = command(TRIMTAB);
    run.args(["run", "--start-timeout=10m", "--id", name])
        .args(flags);
    run.arg(format!("--address={}", unused_address()));
    run.arg("--")
        .arg(program.get_program())
        .args(program.get_args());
    let variables = program
        .get_envs()
        .filter(|(name, _)| *name != BOOTSTRAP_VARIABLE);
    run.envs(variables.filter_map(|(name, value)| Some((name, value?))));
    if let Some(directory) = program.get_current_dir() {
        run.current_dir(directory);
    }
    run
}

impl Column for Probe {
    fn kind(&self) -> Kind {
        self.kind
    }
}
