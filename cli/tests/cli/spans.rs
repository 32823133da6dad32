//! Tests that spans correlate connections, streams, proposals and rollouts in a replica's debug
//! log.

use std::fs;

use serde_json::Value;
use tempfile::TempDir;
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::process::{Process, log_file};

use crate::process::{run, start, trimtab};

/// A replica that writes a debug log to a file.
struct Replica {
    _process: Process,
    endpoint: String,
    directory: TempDir,
}

impl Replica {
    fn start(format: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let endpoint = unused_address().to_string();
        let mut command = trimtab(&["serve", "--until-stdin-closes", "--listen", &endpoint]);
        command
            .args(["--log-format", format, "--data-dir"])
            .arg(directory.path().join("data"))
            .env("TRIMTAB_LOG", "info,trimtab_server=debug")
            .stderr(log_file("stderr", directory.path()));
        let process = Process::start_with_lines_and_stderr("replica", command);
        wait_until("the replica to respond", || {
            (run(&["services", "--endpoints", &endpoint]).code == Some(0)).then_some(())
        });

        Self {
            _process: process,
            endpoint,
            directory,
        }
    }

    /// Starts a command and waits for its first line of output.
    fn command(&self, line: &str) -> Process {
        let mut arguments: Vec<_> = line.split_whitespace().collect();
        arguments.extend(["--endpoints", self.endpoint.as_str()]);
        let process = start(&arguments);
        process.line();
        process
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("stderr.log")).unwrap()
    }

    /// Waits for a JSON event that has this message and satisfies `predicate`.
    fn event(&self, message: &str, predicate: impl Fn(&Value) -> bool) -> Value {
        wait_until(message, || {
            self.log()
                .lines()
                .filter_map(|line| serde_json::from_str::<Value>(line).ok())
                .find(|event| event["fields"]["message"] == message && predicate(event))
        })
    }

    /// Waits for an event that shares the span called `name` with `from`.
    fn follow(&self, from: &Value, name: &str, message: &str) -> Value {
        let expected = span(from, name);
        assert!(expected.is_some(), "no {name} span in {from}");
        self.event(message, |event| span(event, name) == expected)
    }
}

fn span<'a>(event: &'a Value, name: &str) -> Option<&'a Value> {
    let spans = event["spans"].as_array()?;
    spans.iter().find(|span| span["name"] == name)
}

#[test]
fn follows_a_watch_and_its_connection() {
    let replica = Replica::start("json");
    let _v1 = replica.command("register catalog v1 127.0.0.1:9001 --check=none --id a");
    drop(replica.command("watch catalog"));

    let event = replica.event("subscribed", |e| e["fields"]["service"] == "catalog");
    assert_eq!(span(&event, "request").unwrap()["method"], "Watch");
    assert!(span(&event, "stream").unwrap()["id"].is_u64());
    assert!(span(&event, "connection").unwrap()["remote"].is_string());
    for message in ["stream opened", "sending update", "stream closed"] {
        replica.follow(&event, "stream", message);
    }
    for message in ["connection accepted", "connection closed"] {
        replica.follow(&event, "connection", message);
    }
}

#[test]
fn follows_a_rollout_to_its_proposal() {
    let replica = Replica::start("json");
    let _v1 = replica.command("register catalog v1 127.0.0.1:9001 --check=none --id a");
    let _v2 = replica.command("register catalog v2 127.0.0.1:9002 --check=none --id b");
    let _rollout = replica.command(
        "rollout start catalog v2 --steps 10%,50% --step-time 1s --bake 1s --if-no-data continue",
    );

    let moved = replica.event("rollout transition committed", |_| true);
    let id = &moved["fields"]["rollout"];
    assert_eq!(&span(&moved, "rollout").unwrap()["id"], id);
    replica.follow(&moved, "rollout", "rollout transition selected");

    let completed = replica.follow(&moved, "rollout", "proposal completed");
    let index = &completed["fields"]["index"];
    let applied = replica.event("proposal applied", |e| &e["fields"]["index"] == index);
    let proposed = replica.follow(&applied, "proposal", "proposed");
    assert_eq!(proposed["fields"]["forwarded"], false);
}

#[test]
fn text_log_shows_span_fields() {
    let replica = Replica::start("text");
    let parts = ["connection{port=Main remote=127.", "}:request{method="];

    wait_until("a request within a connection", || {
        replica
            .log()
            .lines()
            .any(|line| parts.iter().all(|part| line.contains(part)))
            .then_some(())
    });
}
