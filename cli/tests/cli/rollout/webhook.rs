//! The webhook gets each event, although its receiver fails and the leader dies.

use std::fs;

use serde_json::Value;
use trimtab_tests::harness::Harness;
use trimtab_tests::process::{Process, user_command};

use super::{BY_TIME, Job, ROLLED_BACK, assert_says, words};
use crate::process::{TRIMTAB, run, start, trimtab};

const PYTHON: &str = concat!(
    env!("CARGO_TARGET_TMPDIR"),
    "/../clients/python/bin/python3"
);
const RECEIVER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/rollout/receiver.py");
const KEY: &str = "whsec_YSBrZXkgdGhhdCBvbmx5IHRoaXMgdGVzdCB1c2Vz";

#[test]
fn events_arrive_in_order_over_failures_and_a_change_of_leader() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = temporary.path().join("files");
    let made = run(&[
        "cert",
        "cluster",
        "127.0.0.1",
        "--out",
        directory.to_str().unwrap(),
    ]);
    assert_eq!(made.code, Some(0), "{}", made.stderr);
    let mut receiver = user_command(PYTHON, &[RECEIVER, KEY]);
    receiver.current_dir(&directory);
    let receiver = Process::start_with_lines("the receiver (run .ci/install)", receiver);
    fs::write(
        directory.join("url"),
        format!("https://127.0.0.1:{}/hook\n", receiver.line()),
    )
    .unwrap();
    fs::write(directory.join("key"), KEY).unwrap();
    // An election can repeat any event.
    let mut received = Vec::new();
    let mut next = |kind: &str, status: &str| {
        let mut events = (0..10).map(|_| serde_json::from_str::<Value>(&receiver.line()).unwrap());
        let event = events.find(|event| {
            let is_new = !received.contains(&event["id"]);
            receiver.send_line(if is_new { status } else { "204" });
            is_new
        });
        let event = event.expect("a confirmed event is sent again and again");
        assert_eq!(event["type"], kind, "{event}");
        received.extend((status == "204").then(|| event["id"].clone()));
        event
    };

    let mut registry = Harness::replicas(3).prepare(TRIMTAB);
    for id in 1..=3 {
        let mut replica = trimtab(&[]);
        replica
            .current_dir(&directory)
            .env("SSL_CERT_FILE", "replica-1/ca.crt");
        registry.launch_with(
            id,
            replica,
            &words("--webhook-url-file url --webhook-key-file key"),
        );
    }
    registry.leader();
    let endpoints = registry.endpoints();
    let _instances = ["v1 127.0.0.1:9001 --id a", "v2 127.0.0.1:9002"].map(|instance| {
        let instance = start(&words(&format!(
            "register catalog {instance} -e {endpoints}"
        )));
        instance.line();
        instance
    });
    let job = Job::start(
        &endpoints,
        &format!("rollout start catalog v2 {BY_TIME}"),
        Some("echo a secret; false"),
    );
    let first = next("rollout.started", "hang");
    job.expect(ROLLED_BACK);
    assert_eq!(next("rollout.started", "500")["id"], first["id"]);
    assert_eq!(next("rollout.started", "hang")["id"], first["id"]);
    registry.kill(registry.leader());
    assert_eq!(next("rollout.started", "204")["id"], first["id"]);
    let last = next("rollout.rolled_back", "204");
    assert_says(
        last["text"].as_str().unwrap(),
        &["catalog v2 was rolled back at 10%"],
    );
    assert_eq!(last["data"]["rollout"]["state"], "rolled_back");
    assert!(!last.to_string().contains("secret"), "{last}");

    for (command, kind) in [
        ("drain catalog a --force", "alarm.began"),
        ("undrain catalog a", "alarm.ended"),
    ] {
        let done = registry.run(&words(&format!("instance {command}")));
        assert_eq!(done.code, Some(0), "{}", done.stderr);
        assert_eq!(next(kind, "204")["data"]["alarm"]["kind"], "service_down");
    }
}
