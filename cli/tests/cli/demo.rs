//! Tests of `trimtab demo`: `--fast`, `--stay`, and the end after SIGINT.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;

use crate::process::{TRIMTAB, read_all, trimtab};

/// The command lines that contain `directory`, of all processes. Empty on systems without `/proc`.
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

fn nothing_is_left(directory: &Path) {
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
    let story = String::from_utf8_lossy(&done.stderr);
    let report: Value = serde_json::from_slice(&done.stdout).unwrap_or_else(|_| panic!("{story}"));
    assert_eq!(done.status.code(), Some(0), "{report:#}\n{story}");
    assert_eq!(report["passed"], true);
    assert_eq!(report["totals"]["observed"]["lost"], 0);
    assert_ne!(report["totals"]["observed"]["releases"]["v3"]["errors"], 0);
    assert_eq!(report["checks"].as_array().unwrap().len(), 7);
    nothing_is_left(directory.path());
}

#[test]
fn an_interrupted_demo_leaves_nothing_behind() {
    let directory = tempfile::tempdir().unwrap();
    let mut demo = trimtab(&["demo", "--fast"])
        .env("TMPDIR", directory.path())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // Waits until the demo has started three processes, then interrupts it.
    let deadline = Instant::now() + Duration::from_secs(30);
    while processes_using(directory.path()).len() < 3 && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(20));
    }
    let killed = Command::new("kill")
        .args(["-INT", &demo.id().to_string()])
        .status();
    assert!(killed.unwrap().success());
    let told = read_all(demo.stderr.take().unwrap());
    assert_eq!(demo.wait().unwrap().code(), Some(1), "{told}");
    assert!(told.contains("stopped on request"), "{told}");
    nothing_is_left(directory.path());
}

/// A running `trimtab demo --stay`. Release v1 has all calls. v2 works. v3 fails 20% of its calls.
struct Playground {
    demo: Child,
    directory: TempDir,
    endpoints: String,
}

impl Playground {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut demo = trimtab(&["demo", "--stay", "--output", "json"])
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

    /// The weights of the releases in the route, in basis points.
    fn weights(&self) -> Value {
        let status = trimtab(&["status", "catalog", "--output", "json"])
            .args(["--endpoints", &self.endpoints])
            .output()
            .unwrap();
        let status: Value = serde_json::from_slice(&status.stdout).unwrap();
        status["route"]["weights"].clone()
    }

    /// Runs the script of docs/shipping.md, with shorter waits. Returns its exit code and its
    /// output.
    fn ship(&self, arguments: &[&str]) -> (Option<i32>, String) {
        let page = include_str!("../../../docs/shipping.md");
        let (_, script) = page.split_once("```sh\n").unwrap();
        let (script, _) = script.split_once("```").unwrap();
        let (hasty, teardown) = ("teardown --quiet 1s ", "teardown ");
        assert!(script.contains(teardown), "{script}");
        let binaries = Path::new(TRIMTAB).parent().unwrap().display();
        let shipped = Command::new("sh")
            .args(["-c", &script.replace(teardown, hasty), "ship"])
            .args(arguments)
            .env(
                "PATH",
                format!("{binaries}:{}", std::env::var("PATH").unwrap()),
            )
            .env("TRIMTAB_ENDPOINTS", &self.endpoints)
            .env("BAKE", "3")
            .output()
            .unwrap();
        let told = [shipped.stdout, shipped.stderr].concat();
        (
            shipped.status.code(),
            String::from_utf8_lossy(&told).into_owned(),
        )
    }

    fn end(mut self) {
        let interrupted = Command::new("kill")
            .args(["-INT", &self.demo.id().to_string()])
            .status();
        assert!(interrupted.unwrap().success());
        assert_eq!(self.demo.wait().unwrap().code(), Some(0));
        nothing_is_left(self.directory.path());
    }
}

#[test]
fn deploy_script_ships_a_good_release_and_takes_a_failing_one_back() {
    let playground = Playground::start();
    let (code, told) = playground.ship(&["catalog", "v1", "v2", "4"]);
    assert_eq!(code, Some(0), "{told}");
    assert_eq!(playground.weights()["v2"], 10_000, "{told}");

    let (code, told) = playground.ship(&["catalog", "v2", "v3", "1"]);
    assert_eq!(code, Some(1), "{told}");
    assert_eq!(playground.weights()["v2"], 10_000, "{told}");
    playground.end();
}
