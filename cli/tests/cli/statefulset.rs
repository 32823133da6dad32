//! Tests replicas with fixed flags, as in a StatefulSet: lost volumes, probes and stale DNS
//! records.

use std::io::{Read, Write};
use std::net::{SocketAddr, SocketAddrV4, TcpStream};

use serde_json::{Value, json};
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::harness::Harness;
use trimtab_tests::process::CommandOutput;
use trimtab_tests::proxy::Proxy;
use trimtab_tests::registry::Registry;

use crate::process::{TRIMTAB, run, start, trimtab};

/// Returns a probe's HTTP status, or `None` if there's no response.
pub(crate) fn probe(http: SocketAddr, path: &str) -> Option<u16> {
    let mut stream = TcpStream::connect(http).ok()?;
    let request = format!("GET {path} HTTP/1.1\r\nhost: replica\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    response.split(' ').nth(1)?.parse().ok()
}

/// Wipes and restarts a replica, and returns its HTTP address once it's waiting for `readmit`.
fn lose_volume(registry: &mut Registry, id: u64) -> SocketAddr {
    registry.lose_data(id);
    let http = unused_address();
    registry.launch_with(id, trimtab(&[]), &["--http", &http.to_string()]);
    let command = format!("trimtab cluster readmit {id}");
    wait_until("the replica to suggest readmit", || {
        let status = registry.run_at(&[id], &["cluster", "status", "--timeout", "1s"]);
        status.stderr.contains(&command).then_some(())
    });
    http
}

/// Retries `trimtab cluster` until it exits with `code`, to ride out elections.
fn cluster(registry: &Registry, code: i32, arguments: &[&str]) -> CommandOutput {
    let arguments = [&["cluster"], arguments, &["--output", "json"]].concat();
    wait_until(&arguments.join(" "), || {
        Some(registry.run_at(&[1, 2], &arguments)).filter(|done| done.code == Some(code))
    })
}

fn changes(registry: &Registry) -> usize {
    let history = cluster(registry, 0, &["history"]).json();
    history.as_array().unwrap().len()
}

#[test]
fn readmit_of_wiped_replica_resumes_from_any_step() {
    let mut registry = Harness::replicas(3).spawn(TRIMTAB);
    let address = registry.address(3);
    let (remove, add) = (["remove", "3"], ["add", &address]);
    // These commands simulate a `readmit` that was interrupted at each step.
    for earlier in [&[][..], &[remove], &[remove, add]] {
        let http = lose_volume(&mut registry, 3);
        assert_eq!(probe(http, "/livez"), Some(200));
        assert_eq!(probe(http, "/readyz"), Some(503));
        for step in earlier {
            cluster(&registry, 0, step);
        }
        let members = cluster(&registry, 0, &["readmit", "3"]).json();
        assert_eq!(members["voters"], json!([1, 2, 3]), "after {earlier:?}");
        assert_eq!(probe(http, "/readyz"), Some(200));
    }

    // A removed replica exits, and can only rejoin with an empty data directory.
    cluster(&registry, 0, &remove);
    assert_eq!(registry.wait(3).code(), Some(1));
    let rejected = cluster(&registry, 1, &["readmit", "3"]).stderr;
    assert!(rejected.contains("empty data directory"), "{rejected}");
    lose_volume(&mut registry, 3);
    cluster(&registry, 0, &["readmit", "3"]);

    // With replica 1 down, this change only commits if replica 3 is a voter again.
    registry.kill(1);
    cluster(&registry, 0, &["remove", "1"]);
}

#[test]
fn readmit_requires_waiting_replica_and_quorum() {
    let mut registry = Harness::replicas(3).spawn(TRIMTAB);
    for id in ["1", "2", "3"] {
        let rejected = cluster(&registry, 1, &["readmit", id]).stderr;
        assert!(rejected.contains("with its data intact"), "{rejected}");
    }
    cluster(&registry, 1, &["readmit", "9"]).assert_error(1, "not_found");
    registry.kill(3);
    let rejected = cluster(&registry, 1, &["readmit", "3"]).stderr;
    assert!(rejected.contains("failed to reach a replica"), "{rejected}");
    let other = registry.address(2);
    let rejected = cluster(&registry, 1, &["readmit", "3", "--address", &other]).stderr;
    assert!(rejected.contains("but found replica 2"), "{rejected}");

    lose_volume(&mut registry, 3);
    registry.kill(2);
    // Wait for replica 1 to notice that it has lost quorum.
    cluster(&registry, 3, &["status"]).assert_error(3, "unavailable");
    let rejected = registry.run_at(&[1], &["cluster", "readmit", "3", "--timeout", "1s"]);
    assert_ne!(rejected.code, Some(0), "{}", rejected.stdout);
    registry.launch(2);
    registry.process(2).line();
    assert_eq!(changes(&registry), 0);
}

#[test]
fn replicas_that_lose_their_volumes_one_after_another_create_a_new_cluster() {
    let mut registry = Harness::replicas(3).spawn(TRIMTAB);
    lose_volume(&mut registry, 3);
    lose_volume(&mut registry, 2);
    registry.lose_data(1);
    registry.launch(1);
    for id in 1..=3 {
        assert!(registry.process(id).line().contains("ready"));
    }
}

#[test]
fn replica_reconnects_when_stale_dns_points_to_wrong_peer() {
    let directory = tempfile::tempdir().unwrap();
    let listen = [(); 3].map(|()| unused_address().to_string());
    // The proxy simulates replica 3's DNS record, in that changes only affect new connections.
    let record = Proxy::start(&[&listen[2]]);
    // An IPv4 address written as a single integer goes through the resolver, like a hostname.
    let address: SocketAddrV4 = record.address().parse().unwrap();
    let name = format!("{}:{}", address.ip().to_bits(), address.port());
    let peers = format!("1={},2={},3={name}", listen[0], listen[1]);
    let serve = |id: usize| {
        let (number, data) = (id.to_string(), directory.path().join(id.to_string()));
        let flags = [
            "--listen",
            &listen[id - 1],
            "--data-dir",
            data.to_str().unwrap(),
        ];
        start(&[&["serve", "--id", &number, "--peers", &peers], &flags[..]].concat())
    };
    let mut replicas = [1, 2, 3].map(serve);
    for replica in &replicas {
        replica.line();
    }
    let wait_for_responses_from = |expected: Value| {
        wait_until(&format!("responses from {expected}"), || {
            let status = run(&[
                "cluster",
                "status",
                "--output",
                "json",
                "--endpoints",
                &listen[0],
            ]);
            let status: Value = serde_json::from_str(&status.stdout).ok()?;
            let responded = status["replicas"].as_array()?.iter();
            let responded = responded.filter(|replica| replica["reachable"] == true);
            let ids: Value = responded.map(|replica| replica["id"].clone()).collect();
            (ids == expected).then_some(())
        });
    };

    record.set_targets(&[&listen[1]]);
    replicas[2].kill();
    replicas[2] = serve(3);
    wait_for_responses_from(json!([1, 2, 2]));
    record.set_targets(&[&listen[2]]);
    wait_for_responses_from(json!([1, 2, 3]));
    assert!(replicas[2].line().contains("ready"));
}
