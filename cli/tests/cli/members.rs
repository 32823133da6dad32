//! Tests membership changes and leadership transfer with `trimtab cluster`, and recovery from a
//! lost disk.

use rustix::process::Signal;
use serde_json::{Value, json};
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::process::{CommandOutput, Process};
use trimtab_tests::registry::Registry;

use crate::process::{run, start, start_registry};

/// Starts a replica that waits to be added with `cluster add`.
fn joining(registry: &Registry, id: &str, address: &str) -> Process {
    let data = registry.temp_path(id);
    start(&[
        "serve",
        "--id",
        id,
        "--listen",
        address,
        "--join",
        &registry.endpoints(),
        "--data-dir",
        &data,
    ])
}

fn code(done: &CommandOutput) -> Option<i32> {
    done.code
}

#[test]
fn cluster_grows_to_two_replicas_and_shrinks_back() {
    let registry = start_registry();
    let address = unused_address().to_string();
    let replica = joining(&registry, "2", &address);
    // Retry, because the new replica may not be listening yet.
    let added = registry.until(&["cluster", "add", &address], |added| added["id"] == 2);
    assert_eq!(added["address"], address.as_str());
    assert_eq!(
        (&added["voters"], &added["learners"]),
        (&json!([1]), &json!([2]))
    );
    assert!(replica.line().contains("replica 2 ready"));
    let again = registry.json(&["cluster", "add", &address]);
    assert_eq!(again["changed"], false);

    let promote = ["cluster", "promote", "2"];
    let promoted = registry.until(&promote, |members| members["voters"] == json!([1, 2]));
    assert_eq!(promoted["learners"], json!([]));
    let led = registry.json(&["cluster", "transfer", "2"]);
    assert_eq!(led, json!({ "leader_id": 2 }));
    let led = registry.run(&["cluster", "transfer"]);
    assert_eq!(led.stdout, "replica 1 is the leader\n", "{}", led.stderr);

    let reason = ["--actor", "ann", "--reason", "old machine"];
    let removed = registry.run(&[["cluster", "remove", "2"].as_slice(), &reason].concat());
    assert_eq!(
        removed.stdout, "replica 2 is removed; voters: 1\n",
        "{}",
        removed.stderr
    );
    let mut replica = replica;
    assert_eq!(replica.wait().code(), Some(1));
    let again = registry.run(&["cluster", "remove", "2"]);
    assert_eq!(again.stdout, "replica 2 is already removed; voters: 1\n");
    let history = registry.json(&["cluster", "history"]);
    let descriptions = history
        .as_array()
        .unwrap()
        .iter()
        .map(|change| &change["description"]);
    let add = format!("add replica 2 at {address}");
    let expected = ["remove replica 2", "promote replica 2", &add];
    assert_eq!(descriptions.collect::<Vec<_>>(), expected);
    assert_eq!(
        (&history[0]["actor"], &history[0]["reason"]),
        (&json!("ann"), &json!("old machine"))
    );
}

/// A cluster that was bootstrapped with one replica and then grown to three voters.
struct ExpandedCluster {
    initial_member: Registry,
    others: Vec<Process>,
    addresses: [String; 2],
    _instance: Process,
}

impl ExpandedCluster {
    fn start() -> Self {
        let initial_member = start_registry();
        let instance = initial_member.register("catalog", "v41", "a", "127.0.0.1:9001");
        let addresses = [unused_address().to_string(), unused_address().to_string()];
        let mut others = Vec::new();
        for (id, address) in ["2", "3"].into_iter().zip(&addresses) {
            others.push(joining(&initial_member, id, address));
            initial_member.until(&["cluster", "add", address], |added| {
                added["address"] == **address
            });
            let promote = ["cluster", "promote", id];
            initial_member.until(&promote, |members| members["learners"] == json!([]));
        }
        Self {
            initial_member,
            others,
            addresses,
            _instance: instance,
        }
    }

    /// Wipes and restarts replica 1 while its peers are frozen, so that it bootstraps a new
    /// cluster.
    fn bootstrap_second_cluster(&mut self) {
        self.others
            .iter()
            .for_each(|other| other.signal(Signal::STOP));
        self.initial_member.lose_data(1);
        self.initial_member.launch(1).line();
    }

    fn thaw_other_members(&self) {
        self.others
            .iter()
            .for_each(|other| other.signal(Signal::CONT));
    }

    fn history(&self, endpoint: &str) -> String {
        let history = ["history", "catalog", "--output", "json"];
        run(&[&history[..], &["--endpoints", endpoint]].concat()).stdout
    }

    /// Retries a command against replica 2 until it succeeds.
    fn retry_until_success(&self, arguments: &[&str]) {
        let arguments = [arguments, &["--endpoints", &self.addresses[0]]].concat();
        let is_done = || (run(&arguments).code == Some(0)).then_some(());
        wait_until(&arguments.join(" "), is_done);
    }

    /// Waits for replica 1 to record its former peers in the `rejoin` file.
    fn wait_until_recorded(&self) {
        let noted = self.initial_member.data_dir(1).join("rejoin");
        wait_until("the file `rejoin`", || noted.exists().then_some(()));
    }
}

#[test]
fn wiped_replica_does_not_bootstrap_second_cluster() {
    let mut expanded = ExpandedCluster::start();
    let history = expanded.history(&expanded.addresses[0]);

    // Restart the replica with its original bootstrap flags, and again after `cluster remove`, when
    // its peers no longer contact it.
    expanded.initial_member.lose_data(1);
    expanded.initial_member.launch(1);
    expanded.wait_until_recorded();
    expanded.retry_until_success(&["cluster", "remove", "1"]);
    expanded.initial_member.kill(1);
    expanded.initial_member.launch(1);
    expanded.retry_until_success(&["cluster", "add", &expanded.initial_member.endpoints()]);
    expanded.initial_member.wait_until_ready(&[1]);
    assert_eq!(
        expanded.history(&expanded.initial_member.endpoints()),
        history
    );
}

#[test]
fn second_cluster_is_abandoned_when_original_members_return() {
    let mut expanded = ExpandedCluster::start();
    let history = expanded.history(&expanded.addresses[0]);
    expanded.bootstrap_second_cluster();
    let initial_member = &expanded.initial_member;
    let _dark = initial_member.register("catalog", "v42", "b", "127.0.0.1:9002");
    assert!(
        expanded
            .history(&initial_member.endpoints())
            .contains("\"v42\": 10000")
    );

    expanded.thaw_other_members();
    expanded.wait_until_recorded();
    // The replica keeps running and waits for the original cluster to readmit it.
    expanded.retry_until_success(&["cluster", "readmit", "1"]);
    initial_member.process(1).line();
    assert_eq!(expanded.history(&initial_member.endpoints()), history);
    // The abandoned cluster's data is archived in a subdirectory.
    let mut data = std::fs::read_dir(initial_member.data_dir(1)).unwrap();
    let kept = data.find_map(|entry| std::fs::read_dir(entry.unwrap().path()).ok());
    let mut kept = kept.unwrap().map(|file| file.unwrap().path());
    assert!(kept.any(|file| file.extension().is_some_and(|extension| extension == "wal")));
}

#[test]
fn modified_second_cluster_keeps_running_and_raises_alarm() {
    let mut expanded = ExpandedCluster::start();
    expanded.bootstrap_second_cluster();
    let initial_member = &expanded.initial_member;
    let _first = initial_member.register("catalog", "v42", "b", "127.0.0.1:9002");
    let _next = initial_member.register("catalog", "v43", "c", "127.0.0.1:9003");
    let switched = initial_member.run(&["switch", "catalog", "v43"]);
    assert_eq!(code(&switched), Some(0), "{}", switched.stderr);

    expanded.thaw_other_members();
    let command = "`trimtab cluster remove 1 --endpoints ";
    let has_alarm = |status: &Value| status["alarms"].to_string().contains(command);
    for status in [
        &["cluster", "status"][..],
        &["status"],
        &["status", "catalog"],
    ] {
        initial_member.until(status, has_alarm);
    }
    // Run the command that the alarm recommends.
    expanded.retry_until_success(&["cluster", "remove", "1"]);
    assert!(
        expanded
            .history(&initial_member.endpoints())
            .contains("\"v43\": 10000")
    );
}

#[test]
fn invalid_membership_changes_are_rejected_with_reason() {
    let registry = start_registry();
    let nobody = unused_address().to_string();
    let rejected = registry.run(&["cluster", "add", &nobody]);
    assert_eq!(code(&rejected), Some(1), "{}", rejected.stderr);
    assert!(rejected.stderr.contains("--join"), "{}", rejected.stderr);
    let other = start_registry();
    let rejected = registry.run(&["cluster", "add", &other.endpoints()]);
    assert_eq!(code(&rejected), Some(1), "{}", rejected.stderr);
    assert!(
        rejected.stderr.contains("another cluster"),
        "{}",
        rejected.stderr
    );
    let last = registry.run(&["cluster", "remove", "1", "--force"]);
    assert_eq!(code(&last), Some(1), "{}", last.stderr);
    assert!(last.stderr.contains("last voter"), "{}", last.stderr);
    let alone = registry.run(&["cluster", "transfer", "--output=json"]);
    alone.assert_error(1, "rejected");
    let unknown = registry.run(&["cluster", "promote", "9", "--output", "json"]);
    let error = unknown.assert_error(1, "not_found");
    // The usual hint for `not_found` is about services, so it is omitted.
    assert_eq!(error["hints"], serde_json::json!([]));
    assert_eq!(code(&registry.run(&["cluster", "remove", "0"])), Some(2));
}
