//! Runs the client crate's examples against a real registry.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "tests and their helpers report failures by panicking"
)]

use std::collections::BTreeMap;

use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget};
use trimtab_tests::cluster::Cluster;
use trimtab_tests::process::{Process, Signal, example};

mod ports;
#[path = "../../examples/mid_tier/storefront/tests.rs"]
mod storefront;
mod traces;

/// A running example, killed on drop.
struct Example(Process);

impl Example {
    fn run(name: &str, group: &str, endpoints: &str) -> Example {
        let mut command = example(name);
        command
            .env("TRIMTAB_ENDPOINTS", endpoints)
            .env("TRIMTAB_GROUP", group);
        Example(Process::start_with_lines(name, command))
    }

    /// Skips output until a line contains all of `parts`, and returns that line.
    fn expect_line(&self, parts: &[&str]) -> String {
        loop {
            let line = self.0.line();
            // The output is shown if the test fails.
            println!("{line}");
            if parts.iter().all(|part| line.contains(part)) {
                return line;
            }
        }
    }

    /// Sends SIGTERM, because a shell's background jobs ignore SIGINT.
    fn terminate(&self) {
        self.0.signal(Signal::TERM);
    }

    fn assert_exits_cleanly(mut self) {
        let status = self.0.wait();
        assert!(status.success(), "{status}");
    }

    /// Stops the example and asserts that its remaining output reports no failed requests.
    fn assert_no_failures(mut self) {
        self.terminate();
        self.0.wait();
        while let Some(line) = self.0.next_line() {
            assert!(!line.contains("failed"), "{line}");
        }
    }
}

async fn fetch(url: &str) -> reqwest::Result<String> {
    let client = reqwest::Client::builder().no_proxy().build()?;
    client
        .get(url)
        .send()
        .await?
        .error_for_status()?
        .text()
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn caller_follows_a_blue_green_switch() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    let caller = Example::run("caller", "", &endpoints);
    let old = Example::run("instance", "v1", &endpoints);
    old.expect_line(&["INFO", "registered"]);
    caller.expect_line(&["item", "from v1"]);

    let new = Example::run("instance", "v2", &endpoints);
    new.expect_line(&["INFO", "registered"]);
    let switch = ServiceShift::new("catalog", ShiftTarget::SwitchTo("v2".to_owned()));
    let (operator, options) = (cluster.operator(), ChangeOptions::default());
    operator.shift(&[switch], &options).await.expect("switched");
    caller.expect_line(&["item", "from v2"]);

    old.terminate();
    old.expect_line(&["drained"]);
    old.assert_exits_cleanly();
    caller.expect_line(&["item", "from v2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_registers_after_a_registry_outage_and_drains_on_sigterm() {
    let mut cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    cluster.stop(1).await;
    let instance = Example::run("instance", "v1", &endpoints);
    instance.expect_line(&["listening"]);
    cluster.restart(1).await;
    instance.expect_line(&["INFO", "registered"]);
    instance.terminate();
    instance.expect_line(&["drained"]);
    instance.assert_exits_cleanly();
}

#[tokio::test(flavor = "multi_thread")]
async fn graceful_shutdown_drops_no_requests() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    let first = Example::run("instance", "v1", &endpoints);
    first.expect_line(&["INFO", "registered"]);
    let caller = Example::run("caller", "", &endpoints);
    caller.expect_line(&["item", "from v1"]);
    let second = Example::run("instance", "v1", &endpoints);
    second.expect_line(&["INFO", "registered"]);
    first.terminate();
    first.expect_line(&["draining: shutdown requested"]);
    first.expect_line(&["drained"]);
    first.expect_line(&["stopped"]);
    first.assert_exits_cleanly();
    caller.assert_no_failures();
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_without_a_group_does_not_start() {
    let output = example("prices").output().expect("it runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(stderr.contains("set TRIMTAB_GROUP"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn users_move_to_the_canary_and_never_back() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    let old = Example::run("instance", "v1", &endpoints);
    old.expect_line(&["INFO", "registered"]);
    let new = Example::run("instance", "v2", &endpoints);
    new.expect_line(&["INFO", "registered"]);
    let users = Example::run("sticky_canary", "", &endpoints);
    users.expect_line(&["users on v1: 20, on v2: 0"]);
    let mut on_new = 0;
    for share in [3_000, 7_000, 10_000] {
        let weights = BTreeMap::from([("v1".to_owned(), 10_000 - share), ("v2".to_owned(), share)]);
        let shift = ServiceShift::new("catalog", ShiftTarget::Weights(weights));
        let (operator, options) = (cluster.operator(), ChangeOptions::default());
        operator.shift(&[shift], &options).await.expect("shifted");
        // Each step moves some of the 20 users to v2.
        let count = |line: &str| -> usize {
            let (_, number) = line.rsplit_once(' ').expect("a number");
            number.parse().expect("a number")
        };
        loop {
            let line = users.expect_line(&["users on v1:"]);
            assert!(count(&line) >= on_new, "a user moved back to v1: {line}");
            if count(&line) > on_new {
                on_new = count(&line);
                break;
            }
        }
    }
    users.expect_line(&["users on v1: 0, on v2: 20"]);
    users.assert_no_failures();
}
