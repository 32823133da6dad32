//! Stock clients connect to a replica and to instances over TLS. `trimtab xds bootstrap` prints
//! their configuration.

use std::path::Path;
use std::sync::mpsc;

use trimtab_tests::eventually::{PATIENCE, wait_until};
use trimtab_tests::process::{Process, command};

use crate::callers::{Edge, Ground, program};
use crate::calls::{Call, Calls, now};
use crate::installs::Installs;
use crate::instances::{Instances, SERVICE};
use crate::registry::{Registry, TRIMTAB};

const SERVER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stock/server.py");
const CALLS: usize = 20;
const WITH_TLS: &str = "with-tls";

pub(crate) fn play(installs: &Installs, directory: &Path) {
    let registry = Registry::start_secure(directory);
    let ground = Ground {
        installs,
        instances: &Instances::new(&registry, directory),
        registry: &registry,
        directory,
    };
    let catalog = registry.certificate("service/catalog");
    // While a service changes to TLS, a release has instances with TLS and without TLS.
    let _without_tls = start_server(&ground, "v1", &catalog, None);
    let mut instance = command(TRIMTAB);
    instance.args(["demo", "server", SERVICE, "v1", WITH_TLS, "--tls"]);
    instance.arg(&catalog);
    instance.args(["--endpoints", &registry.endpoints()]);
    let _with_tls = Process::start(WITH_TLS, instance, directory, |_| {});
    registry.print(&["wait", SERVICE, "v1", "--ready", "2", "--timeout", "30s"]);

    let edge = Edge::start(&ground, "edge");
    let (direct, through_edge) = (Calls::default(), Calls::default());
    let _grpcio = program::grpcio(&ground, &direct);
    let _envoy = program::python(&ground, "edge-grpc", edge.address(), 50, &through_edge);
    let clients = [("grpcio", direct), ("Envoy", through_edge)];
    let has_tls = |call: &Call| call.instance.as_deref() == Some(WITH_TLS);
    for (client, calls) in &clients {
        let calls = wait_until(client, || {
            let calls = calls.newest(CALLS, 0.0)?;
            let with_tls = calls.iter().filter(|call| has_tls(call)).count();
            (0 < with_tls && with_tls < CALLS).then_some(calls)
        });
        let failure = calls.iter().find_map(|call| call.error.as_ref());
        assert!(failure.is_none(), "{client}: {failure:?}");
    }

    // The certificate of this server has another identity than the certificate that registered it.
    // So clients send it no calls.
    let cart = registry.certificate("service/cart");
    let _impostor = start_server(&ground, "v2", &catalog, Some(&cart));
    registry.print(&["wait", SERVICE, "v2", "--timeout", "30s"]);
    registry.print(&["switch", SERVICE, "v2", "--min-ready", "1"]);
    let switched = now();
    for (client, calls) in &clients {
        wait_until(client, || {
            let calls = calls.newest(CALLS, switched)?;
            calls.iter().all(has_tls).then_some(())
        });
    }
}

/// Starts a server with the certificate `serves`, or without TLS. Registers it with the certificate
/// `registers`.
fn start_server(
    ground: &Ground<'_>,
    group: &str,
    registers: &Path,
    serves: Option<&Path>,
) -> [Process; 2] {
    let mut server = command(&ground.installs.python);
    server.args([SERVER, "0"]).args(serves);
    let (sender, lines) = mpsc::channel();
    let name = format!("server-{group}");
    let server = Process::start(&name, server, ground.directory, move |line| {
        // Only the first line is needed. Later, the receiver may be dropped.
        let _ = sender.send(line);
    });
    let port = lines.recv_timeout(PATIENCE).expect("a port");
    let mut register = command(TRIMTAB);
    register.args(["register", SERVICE, group, &format!("127.0.0.1:{port}")]);
    register.args(serves.map(|_| "--serves-tls"));
    register.args(["--endpoints", &ground.registry.endpoints(), "--tls"]);
    register.arg(registers);
    let name = format!("instance-{group}");
    let instance = Process::start(&name, register, ground.directory, |_| {});
    [instance, server]
}
