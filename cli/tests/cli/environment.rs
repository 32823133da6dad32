//! Tests how long-running commands handle blocked output and SIGHUP.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;

use tempfile::TempDir;
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::{WAIT_TIMEOUT, wait_until};
use trimtab_tests::process::{Process, Signal, log_file, user_command};

use crate::process::{TRIMTAB, run, start_registry};

/// A replica with stdout and stderr redirected to the same destination.
struct Replica {
    process: Process,
    endpoint: String,
    metrics: String,
    _directory: TempDir,
}

impl Replica {
    /// Starts the replica and waits for it to respond.
    fn start(output: impl Into<Stdio>) -> Replica {
        let directory = tempfile::tempdir().unwrap();
        let [endpoint, metrics] = [(); 2].map(|()| unused_address().to_string());
        let mut command = user_command("sh", &["-c", r#"exec "$0" "$@" >&2"#, TRIMTAB, "serve"]);
        command.args(["--until-stdin-closes", "--listen", &endpoint]);
        command.args(["--http", &metrics, "--data-dir"]);
        command.arg(directory.path());
        command.env("TRIMTAB_LOG", "info").stderr(output);
        let process = Process::start_with_lines_and_stderr("replica", command);
        wait_until("the replica to respond", || {
            let done = run(&["services", "--endpoints", &endpoint]);
            (done.code == Some(0)).then_some(())
        });
        Replica {
            process,
            endpoint,
            metrics,
            _directory: directory,
        }
    }

    fn dropped_log_lines(&self) -> Option<u64> {
        let mut stream = TcpStream::connect(&self.metrics).unwrap();
        let request = b"GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
        stream.write_all(request).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (_, rest) = response.split_once("trimtab_dropped_lines_total{output=\"log\"} ")?;
        rest.lines().next()?.parse().ok()
    }
}

/// Returns the reader and writer of a full socket. Writes fail until the reader drains it.
fn full_socket() -> (UnixStream, UnixStream) {
    let (reader, mut writer) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    assert!((0..1 << 20).any(|_| writer.write(&[b'\n'; 1_024]).is_err()));
    reader.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    (reader, writer)
}

#[test]
fn replica_with_blocked_output_accepts_changes_and_exits_cleanly() {
    let (_reader, writer) = full_socket();
    writer.set_nonblocking(false).unwrap();
    let replica = Replica::start(OwnedFd::from(writer));
    let mut register = user_command(
        TRIMTAB,
        &["register", "cart", "v1", "127.0.0.1:9", "--check=none"],
    );
    register.args(["--endpoints", &replica.endpoint]);
    let register = Process::start_with_lines("register", register);
    assert!(register.line().contains("is registered"));
    assert_eq!(replica.process.terminate(), Some(0));
}

#[test]
fn dropped_log_lines_are_reported_in_metrics_and_log() {
    let (reader, writer) = full_socket();
    let replica = Replica::start(OwnedFd::from(writer));
    wait_until("dropped lines", || {
        replica.dropped_log_lines().filter(|count| *count > 0)
    });
    // Drain the socket, then shut down to make the replica log another line.
    let mut reader = BufReader::with_capacity(1 << 22, reader);
    reader.fill_buf().unwrap();
    assert_eq!(replica.process.terminate(), Some(0));
    let mut rest = String::new();
    reader.read_to_string(&mut rest).unwrap();
    assert!(rest.contains("lines dropped: "), "{}", rest.trim());
}

#[test]
fn replica_logs_sighup_and_continues() {
    let directory = tempfile::tempdir().unwrap();
    let replica = Replica::start(log_file("replica", directory.path()));
    let log = || fs::read_to_string(directory.path().join("replica.log")).unwrap();
    replica.process.signal(Signal::HUP);
    wait_until("a log line", || log().contains("SIGHUP").then_some(()));
    let done = run(&["services", "--endpoints", &replica.endpoint]);
    assert_eq!(done.code, Some(0));
    assert_eq!(replica.process.terminate(), Some(0));
    assert!(
        log().contains("stopping"),
        "the log should be flushed on exit"
    );
}

#[cfg(target_os = "linux")]
#[test]
fn register_deregisters_on_sighup_unless_it_runs_under_nohup() {
    let registry = start_registry();
    let start = |wrapper, flag, address| {
        let mut command = user_command(
            wrapper,
            &[
                flag,
                TRIMTAB,
                "register",
                "cart",
                "v1",
                address,
                "--check=none",
            ],
        );
        command.args(["--ttl", "10m", "--endpoints", &registry.endpoints()]);
        let process = Process::start_with_lines("register", command);
        process.line();
        process.signal(Signal::HUP);
        process
    };
    let _stays = start("nohup", "--", "127.0.0.1:9001");
    let mut ends = start("env", "--default-signal=HUP", "127.0.0.1:9002");
    assert_eq!(ends.wait().code(), Some(0));
    let view = registry.json(&["resolve", "cart"]).to_string();
    assert!(view.contains(":9001") && !view.contains(":9002"), "{view}");
}
