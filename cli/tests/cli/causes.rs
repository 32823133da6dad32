//! Three services call each other in a chain, and a release breaks the deepest one.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::mpsc;
use std::thread;

use serde_json::{Value, json};
use trimtab_tests::eventually::WAIT_TIMEOUT;
use trimtab_tests::harness::Harness;

use crate::process::TRIMTAB;

/// Returns the URL of a webhook, and the events that it gets.
fn receiver() -> (String, mpsc::Receiver<Value>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (url, (sender, events)) = (
        format!("http://{}/", listener.local_addr().unwrap()),
        mpsc::channel(),
    );
    thread::spawn(move || {
        for connection in listener.incoming().flatten().take(100) {
            let mut request = BufReader::new(&connection);
            let head = request
                .by_ref()
                .lines()
                .map_while(Result::ok)
                .take_while(|line| !line.is_empty());
            let lengths = head
                .filter_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
            let mut body = vec![0; lengths.sum::<usize>()];
            request.read_exact(&mut body).unwrap();
            let _closed =
                (&connection).write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n");
            let _ended = sender.send(serde_json::from_slice(&body).unwrap());
        }
    });
    (url, events)
}

#[test]
fn first_alarm_names_the_release_at_the_end_of_a_chain() {
    let (url, events) = receiver();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, url).unwrap();
    let flag = format!("--webhook-url-file={}", file.path().display());
    let registry = Harness::replicas(1).flags(&[flag]).spawn(TRIMTAB);
    let start = |line: &str| {
        let process = registry.start_command(&Vec::from_iter(line.split(' ')));
        process.line();
        process
    };
    let _programs = [
        "demo server stock v3 v3",
        "demo server stock v4 v4 --fail 70%",
        "demo server cart v1 v1 --calls stock",
        "demo server a-front v1 v1 --calls cart",
        "demo caller a-front --rate 50",
    ]
    .map(start);
    registry.json(&["switch", "stock", "v4"]);

    let rollback = json!({ "rollback": { "service": "stock", "group": "v4" } });
    registry.until(&["status"], |status| {
        let services = status["services"].as_array().unwrap();
        let names = Vec::from_iter(services.iter().map(|service| &service["service"]));
        let has_cause = |service: &Value| service["alarms"][0]["likely_cause"] == "stock";
        names == ["stock", "a-front", "cart"]
            && services[1..].iter().all(has_cause)
            && services
                .iter()
                .all(|service| service["alarms"][0]["action"] == rollback)
    });
    let shown = registry
        .run(&["status", "a-front"])
        .stdout
        .replace('\n', " ");
    let shown = Vec::from_iter(shown.split_whitespace()).join(" ");
    for text in [
        "The likely cause is stock, which it calls through cart",
        "stock v4 got all calls",
        "trimtab rollback stock v4",
    ] {
        assert!(shown.contains(text), "{shown}");
    }
    let first = events.recv_timeout(WAIT_TIMEOUT).unwrap();
    assert_eq!(first["data"]["alarm"]["action"], rollback, "{first}");
}

#[cfg(feature = "full")]
#[test]
fn innocent_rollout_at_the_front_waits_for_the_cause_and_then_ships() {
    let registry = Harness::replicas(1).spawn(TRIMTAB);
    let words = |line: &'static str| Vec::from_iter(line.split(' '));
    let programs = [
        "demo server stock v3 v3",
        "demo server stock v4 v4 --fail 100%",
        "demo server cart v1 v1 --calls stock",
        "demo server front v1 v1 --calls cart",
        "demo server front v2 v2 --calls cart",
        "demo caller front --rate 40",
    ]
    .map(|line| {
        let process = registry.start_command(&words(line));
        process.line();
        process
    });
    // With steps of a second, a baseline needs the calls of 36 seconds.
    for _ in 0..40 * 50 {
        programs[5].line();
    }
    // A busy machine changes the latencies and the open calls, so they are not compared.
    registry.json(&words(
        "rollout start front v2 --steps 25%,50% --step-time 1s --bake 30s --ignore latency,open-calls",
    ));
    let status = words("rollout status front");
    let share = || registry.json(&words("status front"))["route"]["weights"]["v2"].clone();
    registry.until(&status, |_| share() == 5_000);

    registry.json(&words("switch stock v4"));
    registry.until(&status, |rollout| {
        rollout.to_string().contains("stock v4 got all calls")
    });
    assert_eq!(share(), 5_000);
    registry.json(&words("rollback stock v4"));
    registry.print(&words("rollout wait front --timeout=4m"));
    assert_eq!(share(), 10_000);
}
