//! Tests how a replica behaves at its connection limit.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpSocket;
use trimtab_tests::certificates::Certificates;
use trimtab_tests::eventually::WAIT_TIMEOUT;
use trimtab_tests::process::{Process, user_command};
use trimtab_tls::Expected;
use trimtab_tls::connect::connect;

use crate::process::{TRIMTAB, run};

/// Starts `trimtab` with 96 file descriptors. A replica reserves half, leaving 48 for connections.
fn start_with_low_fd_limit(arguments: &[&str]) -> Process {
    let script = "ulimit -n 96 && exec \"$0\" \"$@\"";
    let command = user_command("sh", &[&["-c", script, TRIMTAB], arguments].concat());
    Process::start_with_lines("replica", command)
}

/// The HTTP/2 preface and an empty SETTINGS frame. A replica closes a connection without a preface
/// after 5 seconds.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Sends [`HTTP2_PREFACE`] and returns `true` if the server responds, or `false` if it disconnects.
fn is_served(mut connection: &TcpStream) -> bool {
    // Ignore write errors, since the read below detects a closed connection.
    let _ = connection.write_all(HTTP2_PREFACE);
    connection.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    match connection.read(&mut [0; 1]) {
        Ok(read) => read > 0,
        Err(error) => {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
            false
        }
    }
}

#[test]
fn connection_leak_cannot_exhaust_file_descriptors() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().to_str().unwrap();
    let serve = ["serve", "--listen", "127.0.0.1:0", "--data-dir", data];
    let replica = start_with_low_fd_limit(&[&serve[..], &["--output", "json"]].concat());
    let ready: serde_json::Value = serde_json::from_str(&replica.line()).unwrap();
    let address = ready["address"].as_str().unwrap();
    let here = |arguments: &[&str]| run(&[arguments, &["--endpoints", address]].concat());

    let mut leaked = Vec::new();
    for _ in 0..96 {
        let connection = TcpStream::connect(address).unwrap();
        if !is_served(&connection) {
            break;
        }
        leaked.push(connection);
    }
    assert_eq!(leaked.len(), 48);
    let rejected = here(&["services", "--timeout", "200ms", "--output=json"]);
    rejected.assert_error(3, "unavailable");

    // Closing connections frees their slots immediately, so `cluster status` can connect.
    leaked.truncate(46);
    let reported = here(&["cluster", "status", "--timeout", "30s"]);
    assert_eq!(reported.code, Some(0), "{}", reported.stderr);
    assert!(
        reported.stdout.contains("of 48 connections"),
        "{}",
        reported.stdout
    );
}

#[test]
fn idle_connections_are_closed_to_admit_others() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().to_str().unwrap();
    let serve = ["serve", "--listen", "127.0.0.1:0", "--data-dir", data];
    let replica = start_with_low_fd_limit(&[&serve[..], &["--output", "json"]].concat());
    let ready: serde_json::Value = serde_json::from_str(&replica.line()).unwrap();
    let address = ready["address"].as_str().unwrap();
    let unresponsive: Vec<TcpStream> = (0..48)
        .map(|_| TcpStream::connect(address).unwrap())
        .collect();
    let rejected = run(&[
        "services",
        "--timeout=200ms",
        "--output=json",
        "--endpoints",
        address,
    ]);
    rejected.assert_error(3, "unavailable");
    let reported = run(&["services", "--timeout=60s", "--endpoints", address]);
    assert_eq!(reported.code, Some(0), "{}", reported.stderr);
    drop(unresponsive);
}

#[test]
fn authenticated_client_evicts_idle_connection() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().to_str().unwrap();
    let certificates = Certificates::default();
    let [replica, caller] = ["replica/1", "service/cart"].map(|role| certificates.dir_for(role));
    let [replica, caller] = [&replica, &caller].map(|directory| directory.to_str().unwrap());
    let serve = ["serve", "--listen", "127.0.0.1:0", "--data-dir", data];
    let flags = ["--tls", replica, "--output", "json"];
    let replica = start_with_low_fd_limit(&[&serve[..], &flags].concat());
    let ready: serde_json::Value = serde_json::from_str(&replica.line()).unwrap();
    let address = ready["address"].as_str().unwrap();
    let _idle: Vec<TcpStream> = (0..96)
        .map(|_| TcpStream::connect(address).unwrap())
        .collect();
    // The timeout is shorter than the 20 seconds that a replica allows for a TLS handshake.
    let flags = ["--tls", caller, "--endpoints", address, "--timeout", "10s"];
    let reported = run(&[&["services"], &flags[..]].concat());
    assert_eq!(reported.code, Some(0), "{}", reported.stderr);
}

#[test]
fn connection_leaks_do_not_lock_out_other_identities() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().to_str().unwrap();
    let certificates = Certificates::default();
    let replica = certificates.dir_for("replica/1");
    let serve = ["serve", "--listen", "127.0.0.1:0", "--data-dir", data];
    let flags = ["--tls", replica.to_str().unwrap(), "--output", "json"];
    let replica = start_with_low_fd_limit(&[&serve[..], &flags].concat());
    let ready: serde_json::Value = serde_json::from_str(&replica.line()).unwrap();
    let address = ready["address"].as_str().unwrap();
    let leak = async |service: &str| {
        let credentials = certificates.credentials(&format!("service/{service}"));
        let mut leaked = Vec::new();
        for _ in 0..12 {
            let socket = tokio::net::TcpStream::connect(address).await.unwrap();
            let connected = connect(socket, "127.0.0.1", &credentials, Expected::HostName).await;
            if let Ok(mut connection) = connected {
                // The server may have closed the connection already.
                let _ = connection.write_all(HTTP2_PREFACE).await;
                leaked.push(connection);
            }
        }
        leaked
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let services = ["a", "b", "c", "d", "e", "f"];
    let _leaked = services.map(|service| runtime.block_on(leak(service)));
    for role in ["operator/ann", "service/cart"] {
        let tls = certificates.dir_for(role);
        let flags = ["--tls", tls.to_str().unwrap(), "--timeout", "10s"];
        let reported = run(&[&["services", "--endpoints", address], &flags[..]].concat());
        assert_eq!(reported.code, Some(0), "{role}: {}", reported.stderr);
    }
}

/// Connects from 127.0.0.9, which no replica uses.
fn connect_from_other_ip(address: SocketAddr) -> std::io::Result<TcpStream> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let socket = runtime.block_on(async {
        let socket = TcpSocket::new_v4()?;
        socket.bind(SocketAddr::from(([127, 0, 0, 9], 0)))?;
        socket.connect(address).await
    })?;
    let socket = socket.into_std()?;
    socket.set_nonblocking(false)?;
    Ok(socket)
}

#[test]
fn peers_can_connect_at_connection_limit() {
    let directory = tempfile::tempdir().unwrap();
    // A replica reserves connections for its peers' IP addresses, which are all 127.0.0.1 here.
    // Bind the ports without listening so that other tests can't take them.
    let reserved = [(); 2].map(|()| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        socket
    });
    let addresses = reserved
        .each_ref()
        .map(|socket| socket.local_addr().unwrap().to_string());
    let peers = format!("1={},2={}", addresses[0], addresses[1]);
    let start = |id: &str| {
        let data = directory.path().join(id);
        let data = data.to_str().unwrap();
        let serve = ["serve", "--id", id, "--peers", &peers, "--data-dir", data];
        start_with_low_fd_limit(&serve)
    };
    let address = addresses[0].parse().unwrap();
    for phase in ["bootstrap", "restart"] {
        let first = start("1");
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut callers = Vec::new();
        loop {
            assert!(Instant::now() < deadline, "{phase}: {}", callers.len());
            match connect_from_other_ip(address) {
                Ok(caller) if is_served(&caller) => callers.push(caller),
                Ok(_) => break,
                Err(_) => thread::sleep(Duration::from_millis(10)),
            }
        }
        assert_eq!(callers.len(), 48, "{phase}");
        let second = start("2");
        assert!(first.line().contains("replica 1 ready"), "{phase}");
        assert!(second.line().contains("replica 2 ready"), "{phase}");
    }
}
