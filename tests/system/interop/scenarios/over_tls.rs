//! Tests every client's TLS connections to the registry and to instances, using the configuration
//! from `trimtab xds bootstrap`.

use std::path::Path;
use std::time::{Duration, SystemTime};
use std::{fs, thread};

use trimtab_tests::eventually::wait_until;
use trimtab_tests::process::{Process, command, log_file};
use trimtab_tls::credentials::{CERTIFICATE_FILE, KEY_FILE};

use crate::TRIMTAB;
use crate::callers::probe::{Probe, Request, Setup};
use crate::callers::{Kind, TestEnv};
use crate::fixture::harness;
use crate::installs::Installs;
use crate::instances::SERVICE;
use crate::requests::{Call, now};
use crate::table::{self, Cell};

const SERVER: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/system/interop/server.py"
);
const REQUESTS: usize = 20;
const WITH_TLS: &str = "with-tls";

/// Remaining lifetime of the expiring certificate. Must be long enough for callers to connect on a
/// busy machine, but shorter than the 60-second wait timeout.
const VALID_FOR: Duration = Duration::from_secs(40);

pub(crate) fn run(installs: &Installs, directory: &Path) {
    let registry = harness(1, directory).tls().spawn(TRIMTAB);
    let test_env = TestEnv {
        installs,
        registry: &registry,
        directory,
    };
    let catalog = registry.certificates().dir_for("service/catalog");
    let _without_tls = start_server(&test_env, "v1", &catalog, None);
    let probes = Probe::start_each(&Kind::CLIENTS, &test_env, &Setup::default());
    table::row("TLS to the registry", &probes, |probe| {
        let has_response = probe.call(&Request::default()).error.is_none();
        let text = match probe.kind {
            Kind::GrpcJs => "with [an extra file](../guides/grpc-clients.md#nodejs)",
            Kind::GrpcJava => "with [an extra file](../start/java.md#use-tls)",
            _ => "yes",
        };
        Cell::new(text.to_owned(), has_response)
    });

    // During a TLS migration, a release has both TLS and plaintext instances.
    let _with_tls = start_instance(&test_env, SERVICE, &catalog);
    let has_tls = |call: &Call| call.instance.as_deref() == Some(WITH_TLS);
    let what = "TLS: errors with a mix of TLS and plaintext instances";
    table::row(what, &probes, |probe| {
        let mut requests = Vec::new();
        wait_until("requests to both instances", || {
            requests.extend(probe.requests(REQUESTS, &Request::default()));
            let is_mixed = requests.iter().any(has_tls) && !requests.iter().all(has_tls);
            is_mixed.then_some(())
        });
        failed(&requests, 0)
    });

    // Clients must reject this server, whose identity differs from the one that registered it.
    let cart = registry.certificates().dir_for("service/cart");
    let _impostor = start_server(&test_env, "v2", &catalog, Some(&cart));
    let setup = Setup {
        target: "v2.catalog",
        envoy_flags: &["--group-names"],
        ..Setup::default()
    };
    let by_name = Probe::start_each(&Kind::CLIENTS, &test_env, &setup);
    let what = "TLS: request to an instance with the wrong identity";
    table::row(what, &by_name, |probe| {
        let is_rejected = probe.call(&Request::default()).error.is_some();
        Cell::new("fails".to_owned(), is_rejected)
    });
    registry.stdout(&["switch", SERVICE, "v2", "--min-ready", "1"]);
    for probe in probes.iter().filter(|probe| probe.kind != Kind::Crate) {
        wait_until(&format!("{} to call v1", probe.kind), || {
            let requests = probe.requests(REQUESTS, &Request::default());
            requests.iter().all(has_tls).then_some(())
        });
    }
}

/// Tests how clients behave during an expired certificate's grace period.
pub(crate) fn expiry(installs: &Installs, directory: &Path) {
    let mut registry = harness(1, directory).tls().spawn(TRIMTAB);
    let test_env = TestEnv {
        installs,
        registry: &registry,
        directory,
    };
    let catalog = registry.certificates().dir_for("service/catalog");
    let _valid = start_instance(&test_env, SERVICE, &catalog);
    // Start the callers before issuing the short-lived certificate, which could expire first.
    let first = start_instance(
        &test_env,
        "cart",
        &registry.certificates().dir_for("service/cart"),
    );
    let setup = Setup {
        target: "cart",
        ..Setup::default()
    };
    let connected = Probe::start_each(&Kind::CLIENTS, &test_env, &setup);
    for probe in &connected {
        assert_eq!(probe.call(&Request::default()).error, None);
    }
    drop(first);
    let cart = registry.certificates().dir_for("service/cart");
    // Backdate the certificate by a day, which gives it a one-day grace period.
    let day = Duration::from_secs(86_400);
    let (from, lifetime) = (SystemTime::now() - day, day + VALID_FOR);
    registry
        .certificates()
        .issue("service/cart", from, lifetime, &cart);
    let expired = now() + VALID_FOR.as_secs_f64() + 2.0;
    let _expiring = start_instance(&test_env, "cart", &cart);
    for probe in &connected {
        wait_until(&format!("{} to connect again", probe.kind), || {
            let call = probe.call(&Request::default());
            call.error.is_none().then_some(())
        });
    }
    wait_until("the certificate to expire", || {
        (now() > expired).then_some(())
    });

    let what = "TLS: errors after an instance's certificate expires (existing caller)";
    table::row(what, &connected, |probe| {
        // Envoy has closed its idle connection by now, whereas the other clients reuse theirs.
        let expected = if probe.kind == Kind::Envoy {
            REQUESTS
        } else {
            0
        };
        let requests = probe.concurrent_requests(REQUESTS, REQUESTS, &Request::default());
        failed(&requests, expected)
    });
    drop(connected);
    let probes = Probe::start_each(&Kind::CLIENTS, &test_env, &setup);
    table::row(
        "TLS: errors after an instance's certificate expires (new caller)",
        &probes,
        |probe| {
            let expected = if probe.kind == Kind::Crate {
                0
            } else {
                REQUESTS
            };
            let requests = probe.concurrent_requests(REQUESTS, REQUESTS, &Request::default());
            failed(&requests, expected)
        },
    );
    drop(probes);

    registry.tls = Some(cart);
    let test_env = TestEnv {
        installs,
        registry: &registry,
        directory,
    };
    let probes = Probe::start_each(&Kind::CLIENTS, &test_env, &Setup::default());
    let what =
        "TLS: errors if a caller starts with an expired certificate (trimtab-client instance)";
    table::row(what, &probes, |probe| {
        failed(&probe.requests(REQUESTS, &Request::default()), 0)
    });
}

/// Rotates the callers' certificate. The new one has a different identity, so the status shows
/// which one is in use.
pub(crate) fn renewal(installs: &Installs, directory: &Path) {
    let mut registry = harness(1, directory).tls().spawn(TRIMTAB);
    let [catalog, first, renewed] = ["service/catalog", "service/first", "service/renewed"]
        .map(|role| registry.certificates().dir_for(role));
    let of_operator = registry.tls.replace(first.clone());
    let test_env = TestEnv {
        installs,
        registry: &registry,
        directory,
    };
    let _instance = start_instance(&test_env, SERVICE, &catalog);
    let probes = Probe::start_each(
        &[Kind::GrpcGo, Kind::GrpcJava],
        &test_env,
        &Setup::default(),
    );
    for probe in &probes {
        assert_eq!(probe.call(&Request::default()).error, None);
    }
    for file in [CERTIFICATE_FILE, KEY_FILE] {
        fs::rename(renewed.join(file), first.join(file)).expect("renamed");
    }
    // Clients reload the files once a minute, and only use them for new connections.
    thread::sleep(Duration::from_secs(60));
    registry.tls = of_operator;
    wait_until("both callers to use the new certificate", || {
        registry.start(&[1]);
        let callers = wait_until("both callers", || {
            let status = registry.stdout(&["status", SERVICE, "--output", "json"]);
            let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
            status["third_party_callers"]
                .as_array()
                .filter(|callers| callers.len() == 2)
                .cloned()
        });
        let mut names = callers.iter().map(|caller| caller["name"].to_string());
        names
            .all(|name| name.contains("service/renewed"))
            .then_some(())
    });
    let what = "TLS: errors after renewing the caller's certificate";
    table::row(what, &probes, |probe| {
        failed(&probe.requests(REQUESTS, &Request::default()), 0)
    });
}

fn failed(requests: &[Call], expected: usize) -> Cell {
    let errors: Vec<&String> = requests.iter().flat_map(|call| &call.error).collect();
    let text = format!("{} of {}", errors.len(), requests.len());
    if errors.len() == expected {
        Cell::new(text, true)
    } else {
        Cell::new(format!("{text}: {:?}", errors.first()), false)
    }
}

/// Starts a v1 instance that serves TLS through the crate, and waits for it to register.
pub(super) fn start_instance(test_env: &TestEnv<'_>, service: &str, certificate: &Path) -> Process {
    let mut instance = command(TRIMTAB);
    instance.args(["demo", "server", service, "v1", WITH_TLS, "--tls"]);
    instance.arg(certificate);
    instance.args(["--endpoints", &test_env.registry.endpoints()]);
    instance.stderr(log_file(service, test_env.directory));
    let instance = Process::start_with_lines_and_stderr(service, instance);
    instance.line();
    instance
}

/// Starts a server that presents the `serves` certificate (plaintext if `None`), registers it using
/// the `registers` certificate, and waits until it's ready.
fn start_server(
    test_env: &TestEnv<'_>,
    group: &str,
    registers: &Path,
    serves: Option<&Path>,
) -> [Process; 2] {
    let name = format!("server-{group}");
    let mut server = command(&test_env.installs.python);
    server.args([SERVER, "0"]).args(serves);
    server.stderr(log_file(&name, test_env.directory));
    let server = Process::start_with_lines_and_stderr(&name, server);
    let address = format!("127.0.0.1:{}", server.line());
    let mut register = command(TRIMTAB);
    register.args(["register", SERVICE, group, &address, "--check=none"]);
    register.args(serves.map(|_| "--serves-tls"));
    register.args(["--endpoints", &test_env.registry.endpoints(), "--tls"]);
    register.arg(registers);
    let name = format!("instance-{group}");
    let instance = Process::start(&name, register, test_env.directory, |_| {});
    let wait = ["wait", SERVICE, group, "--timeout", "60s"];
    test_env.registry.stdout(&wait);
    [instance, server]
}
