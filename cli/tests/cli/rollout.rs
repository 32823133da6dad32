//! Tests for `trimtab rollout` and `trimtab bake`, and the fixtures that they share.

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::process::{CommandOutput, Process, log_file};
use trimtab_tests::registry::Registry;

use crate::process::{start_registry, trimtab};

#[cfg(feature = "full")]
mod after_completion;
mod bake;
mod caller;
mod checks;
mod defaults;
mod deploys;
#[cfg(feature = "full")]
mod guide_script;
mod manual_control;
#[cfg(feature = "full")]
mod outages;
mod outcomes;
#[cfg(feature = "full")]
mod webhook;
#[cfg(feature = "full")]
mod year;

const ROLLED_BACK: i32 = 5;
const HELD: i32 = 6;

/// A plan that advances on time alone, so it doesn't need traffic.
const TIMED_PLAN: &str = "--steps 10%,50% --step-time 1s --bake 1s --if-no-data continue";

/// A registry where each service has an active v1 and a dark v2 and v3.
struct Releases {
    registry: Registry,
    instances: Vec<Process>,
}

impl Releases {
    fn new(services: &[&str]) -> Self {
        let registry = start_registry();
        let mut instances = Vec::new();
        for service in services {
            for group in ["v1", "v2", "v3"] {
                let address = format!("127.0.0.1:{}", 9_001 + instances.len());
                instances.push(registry.register(service, group, group, &address));
            }
        }
        Self {
            registry,
            instances,
        }
    }

    /// Runs a whitespace-separated command line and asserts its exit code.
    #[track_caller]
    fn expect(&self, code: i32, line: &str) -> CommandOutput {
        let done = self.registry.run(&split_args(line));
        let output = format!("{line}\n{}{}", done.stdout, done.stderr);
        assert_eq!(done.code, Some(code), "{output}");
        done
    }

    /// Runs a command line with JSON output, and asserts its exit code and error reason.
    #[track_caller]
    fn expect_error(&self, code: i32, reason: &str, line: &str) -> CommandOutput {
        let done = self.expect(code, &format!("{line} --output=json"));
        done.assert_error(code, reason);
        done
    }

    fn json(&self, line: &str) -> Value {
        self.registry.json(&split_args(line))
    }

    /// Returns the latest rollout of `catalog`.
    fn rollout(&self) -> Value {
        self.json("rollout status catalog")["rollout"].clone()
    }

    fn weights(&self, service: &str) -> Value {
        self.json(&format!("resolve {service}"))["route"]["weights"].clone()
    }

    fn job(&self, line: &str, check: Option<&str>) -> Job {
        Job::start(&self.registry.endpoints(), line, check)
    }
}

/// A command that runs in the background, in an empty directory.
struct Job {
    process: Process,
    directory: TempDir,
}

impl Job {
    fn start(endpoints: &str, line: &str, check: Option<&str>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut command = trimtab(&split_args(line));
        command
            .args(check.iter().flat_map(|check| ["--check", check]))
            .args(["--endpoints", endpoints])
            .current_dir(&directory)
            .stderr(log_file("stderr", directory.path()));
        let process = Process::start_with_lines_and_stderr(line, command);
        Self { process, directory }
    }

    fn stderr(&self) -> String {
        fs::read_to_string(self.directory.path().join("stderr.log")).unwrap()
    }

    /// Waits for `text` to appear on stderr.
    fn wait_for_stderr(&self, text: &str) {
        wait_until(text, || self.stderr().contains(text).then_some(()));
    }

    /// Creates an empty file in the job's working directory.
    fn touch(&self, name: &str) {
        fs::write(self.directory.path().join(name), "").unwrap();
    }

    /// Waits for the job to exit and asserts its exit code.
    #[track_caller]
    fn expect(mut self, code: i32) -> CommandOutput {
        let status = self.process.wait();
        let lines = std::iter::from_fn(|| self.process.next_line());
        let done = CommandOutput {
            code: status.code(),
            stdout: lines.map(|line| line + "\n").collect(),
            stderr: self.stderr(),
        };
        assert_eq!(done.code, Some(code), "{}{}", done.stdout, done.stderr);
        done
    }
}

fn split_args(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Returns weights that send all traffic to `group`.
fn only(group: &str) -> Value {
    json!({ group: 10_000 })
}

/// Asserts that `text` contains `parts` in order, ignoring line wrapping and column padding.
#[track_caller]
fn assert_contains_in_order(text: &str, parts: &[&str]) {
    let joined = split_args(text).join(" ");
    let mut rest = joined.as_str();
    for part in parts {
        let found = rest.split_once(part);
        (_, rest) = found.unwrap_or_else(|| panic!("{part:?} is missing in:\n{text}"));
    }
}
