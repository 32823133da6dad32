//! Tests for `trimtab demo`, including `--fast`, `--keep-running` and cleanup after SIGINT.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_until;

use crate::process::{read_all, run, start_registry, trimtab};

/// Returns the command lines of all processes that mention `directory`, or none without `/proc`.
fn processes_using(directory: &Path) -> Vec<String> {
    let directory = directory.to_str().unwrap();
    let Ok(processes) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    processes
        .filter_map(|entry| fs::read(entry.ok()?.path().join("cmdline")).ok())
        .map(|bytes| String::from_utf8_lossy(&bytes).replace('\0', " "))
        .filter(|line| line.contains(directory))
        .collect()
}

fn assert_cleaned_up(directory: &Path) {
    let files: Vec<_> = fs::read_dir(directory).unwrap().collect();
    assert!(files.is_empty(), "{files:?}");
    assert_eq!(processes_using(directory), Vec::<String>::new());
}

#[test]
fn every_check_of_the_demo_passes() {
    let directory = tempfile::tempdir().unwrap();
    let done = trimtab(&["demo", "--fast", "--output", "json"])
        .env("TMPDIR", directory.path())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&done.stderr);
    let report: Value = serde_json::from_slice(&done.stdout).unwrap_or_else(|_| panic!("{stderr}"));
    assert_eq!(done.status.code(), Some(0), "{report:#}\n{stderr}");
    assert_eq!(report["passed"], true);
    assert_eq!(report["totals"]["lost"], 0);
    assert_eq!(report["totals"]["releases"]["v3"]["errors"], 0);
    assert_ne!(report["totals"]["releases"]["v2"]["errors"], 0);
    assert_eq!(report["chapters"].as_array().unwrap().len(), 4);
    assert_cleaned_up(directory.path());
}

#[test]
fn interrupted_demo_leaves_nothing_behind() {
    let directory = tempfile::tempdir().unwrap();
    let mut demo = trimtab(&["demo", "--fast"])
        .env("TMPDIR", directory.path())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // Let the demo start three processes before interrupting it.
    let deadline = Instant::now() + Duration::from_secs(30);
    while processes_using(directory.path()).len() < 3 && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(20));
    }
    kill_process(Pid::from_child(&demo), Signal::INT).unwrap();
    let reported = read_all(demo.stderr.take().unwrap());
    assert_eq!(demo.wait().unwrap().code(), Some(1), "{reported}");
    assert!(reported.contains("demo interrupted"), "{reported}");
    assert_cleaned_up(directory.path());
}

/// The demo and other tests shift traffic to a group as soon as its server prints a line.
#[test]
fn server_prints_ready_line_only_after_registering() {
    let mut registry = start_registry();
    registry.kill(1);
    let address = unused_address();
    let listen = format!("--listen={address}");
    let server = registry.start_command(&["demo", "server", "catalog", "v1", "a", &listen]);

    let mut call = wait_until("an open port", || TcpStream::connect(address).ok());
    call.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    assert!(read_all(call).contains("200 OK"));
    assert_eq!(server.next_line(), None);

    registry.start(&[1]);
    assert_eq!(server.line(), format!("a is registered at {address}"));
    let view = registry.json(&["resolve", "catalog"]);
    assert_eq!(view["instances"][0]["id"], "a", "{view:#}");
}

/// A `trimtab demo --keep-running` process.
///
/// Initially, v1 receives all traffic. v2 is healthy, and v3 has a 20% error rate.
struct Playground {
    demo: Child,
    directory: TempDir,
    endpoints: String,
}

impl Playground {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut demo = trimtab(&["demo", "--keep-running", "--output=json"])
            .env("TMPDIR", directory.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut line = String::new();
        let mut stdout = BufReader::new(demo.stdout.take().unwrap());
        stdout.read_line(&mut line).unwrap();
        let playground: Value = serde_json::from_str(&line).unwrap();
        let endpoints = playground["endpoints"].as_str().unwrap().to_owned();
        Self {
            demo,
            directory,
            endpoints,
        }
    }

    /// Runs a command that must succeed, and returns its JSON.
    fn json(&self, arguments: &[&str]) -> Value {
        let flags = [
            "--output=json",
            "--timeout=1m",
            "--endpoints",
            &self.endpoints,
        ];
        run(&[arguments, &flags].concat()).json()
    }

    /// Waits for the field named `count` in a group's status to become nonzero.
    fn wait_until_counted(&self, group: &str, count: &str) {
        wait_until(&format!("{count} of {group}"), || {
            let status = self.json(&["status", "catalog"]);
            let mut groups = status["groups"].as_array()?.iter();
            let found = groups.find(|found| found["name"] == group)?;
            found[count].as_u64().filter(|count| *count > 0)
        });
    }

    fn end(mut self) {
        kill_process(Pid::from_child(&self.demo), Signal::INT).unwrap();
        assert_eq!(self.demo.wait().unwrap().code(), Some(0));
        assert_cleaned_up(self.directory.path());
    }
}

impl Drop for Playground {
    /// Kills the demo, which would otherwise outlive a failed test. Its children exit with it.
    fn drop(&mut self) {
        let _ended_already = self.demo.kill();
        let _ended_already = self.demo.wait();
    }
}

#[test]
fn playground_has_traffic_and_a_failing_release() {
    let playground = Playground::start();
    playground.wait_until_counted("v1", "requests");
    playground.json(&["shift", "catalog", "v2=50", "v3=50"]);
    playground.wait_until_counted("v2", "requests");
    playground.wait_until_counted("v3", "errors");
    playground.end();
}
