//! Tests cascading failures, where only the root cause's alarm should recommend an action.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::mpsc;
use std::thread;

use serde_json::Value;
use trimtab_tests::eventually::WAIT_TIMEOUT;
use trimtab_tests::harness::Harness;
use trimtab_tests::process::Process;
use trimtab_tests::registry::Registry;

use crate::process::TRIMTAB;

/// Starts a webhook receiver and returns its URL and a channel of received events.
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

fn start(registry: &Registry, line: &str) -> Process {
    let process = registry.start_command(&line.split(' ').collect::<Vec<_>>());
    process.line();
    process
}

/// Returns every service's alarms.
fn alarms(status: &Value) -> impl Iterator<Item = &Value> {
    let services = status["services"].as_array().into_iter().flatten();
    services.flat_map(|service| service["alarms"].as_array().into_iter().flatten())
}

/// Returns the commands that the alarms recommend, without consecutive duplicates.
fn commands(status: &Value) -> Vec<&str> {
    let mut commands: Vec<&str> = alarms(status)
        .filter_map(|alarm| alarm["action"]["command"].as_str())
        .collect();
    commands.dedup();
    commands
}

/// Returns the services whose high error rate is attributed to `cause`.
fn symptoms<'a>(status: &'a Value, cause: &str) -> Vec<&'a str> {
    alarms(status)
        .filter(|alarm| alarm["kind"] == "high_error_rate" && alarm["likely_cause"] == cause)
        .filter_map(|alarm| alarm["service"].as_str())
        .collect()
}

#[test]
fn cascading_failure_pages_once_and_blames_root_cause() {
    let (url, events) = receiver();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, url).unwrap();
    let flag = format!("--webhook-url-file={}", file.path().display());
    let registry = Harness::replicas(1).flags(&[flag]).spawn(TRIMTAB);
    let _processes = [
        "demo server stock v3 v3",
        "demo server stock v4 v4 --fail 70%",
        "demo server cart v1 v1 --calls stock",
        "demo server a-front v1 v1 --calls cart",
        "demo caller a-front --rate 50",
    ]
    .map(|line| start(&registry, line));
    // A rollback is only suggested if the old release is known to have done better.
    registry.until(&["status", "stock"], |status| {
        status["groups"][0]["requests"].as_u64() > Some(50)
    });
    registry.json(&["switch", "stock", "v4", "--reason", "sale"]);

    let rollback = "trimtab rollback stock v4";
    let status = registry.until(&["status"], |status| {
        symptoms(status, "stock") == ["a-front", "cart"] && commands(status) == [rollback]
    });
    assert_eq!(status["services"][0]["service"], "stock");

    let printed = |service| {
        let printed = registry.run(&["status", service]).stdout;
        printed.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    let (symptom, cause) = (printed("a-front"), printed("stock"));
    assert!(
        symptom.contains("cause is stock, a dependency via cart"),
        "{symptom}"
    );
    assert!(!symptom.contains(rollback), "{symptom}");
    for text in ["Also affects a-front, cart", "stock changed to v4 100%"] {
        assert!(cause.contains(text), "{cause}");
    }
    assert!(!cause.contains("(sale)"), "{cause}");

    let first = events.recv_timeout(WAIT_TIMEOUT).unwrap();
    assert_eq!(
        first["data"]["alarm"]["action"]["command"], rollback,
        "{first}"
    );
    registry.json(&["rollback", "stock", "v4"]);
    let second = events.recv_timeout(WAIT_TIMEOUT).unwrap();
    assert_eq!(second["type"], "alarm.resolved", "{second}");
    assert_eq!(second["data"]["service"], "stock", "{second}");
}

#[test]
fn failing_control_in_dependency_never_prompts_rollback() {
    let registry = Harness::replicas(1).spawn(TRIMTAB);
    let _processes = [
        "demo server stock v1 v1 --fail 100%",
        "demo server stock v2 v2",
        "demo server cart v1 v1 --calls stock",
    ]
    .map(|line| start(&registry, line));
    registry.json(&["policy", "stock", "--eject-after", "off"]);
    registry.json(&[
        "rollout",
        "start",
        "stock",
        "v2",
        "--steps=50%",
        "--no-wait",
    ]);
    let _caller = start(&registry, "demo caller cart --rate 50");

    registry.until(&["status"], |status| {
        let advised = commands(status);
        assert!(
            !advised.contains(&"trimtab rollback stock v2"),
            "{status:#}"
        );
        symptoms(status, "stock") == ["cart"]
            && advised == ["trimtab rollout promote stock v2 --all"]
    });
}

#[test]
fn innocent_release_is_not_blamed_for_a_dependency_without_instances() {
    let registry = Harness::replicas(1).spawn(TRIMTAB);
    let stock = start(&registry, "demo server stock v1 v1");
    let _processes = [
        "demo server cart v1 v1 --calls stock",
        "demo server cart v2 v2 --calls stock",
        "demo server front v1 v1 --calls cart",
        "demo caller front --rate 50",
    ]
    .map(|line| start(&registry, line));
    registry.json(&["switch", "cart", "v2"]);
    registry.until(&["status", "cart"], |status| {
        status["groups"][1]["requests"].as_u64() > Some(100)
    });

    assert_eq!(stock.terminate(), Some(0));
    let status = registry.until(&["status"], |status| {
        symptoms(status, "stock") == ["cart", "front"]
    });
    assert_eq!(commands(&status), [""; 0], "{status:#}");
}

#[test]
fn dependency_without_alarm_is_not_blamed() {
    let registry = Harness::replicas(1).spawn(TRIMTAB);
    let _caches = ["v1", "v2"].map(|group| {
        start(
            &registry,
            &format!("demo server cache {group} {group} --not-found 30%"),
        )
    });
    let front = start(&registry, "demo server front v1 v1 --calls cache");
    let _caller = start(&registry, "demo caller front --rate 50");
    registry.json(&["switch", "cache", "v2"]);

    front.send_line("--fail 40%");
    let status = registry.until(&["status"], |status| {
        alarms(status)
            .any(|alarm| alarm["service"] == "front" && alarm["kind"] == "high_error_rate")
    });
    assert_eq!(symptoms(&status, "cache"), [""; 0], "{status:#}");
    assert_eq!(commands(&status), [""; 0], "{status:#}");
}

#[cfg(feature = "full")]
#[test]
fn innocent_rollout_completes_after_dependency_recovers() {
    let registry = Harness::replicas(1).spawn(TRIMTAB);
    let words = |line: &'static str| Vec::from_iter(line.split(' '));
    let processes = [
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
    // With one-second steps, a baseline requires 36 seconds of traffic.
    for _ in 0..40 * 50 {
        processes[5].line();
    }
    // Latency and in-flight request counts are too noisy to compare on a busy machine.
    registry.json(&words(
        "rollout start front v2 --steps 25%,50% --step-time 1s --bake 30s --ignore latency,in-flight",
    ));
    let status = words("rollout status front");
    let share = || registry.json(&words("status front"))["route"]["weights"]["v2"].clone();
    registry.until(&status, |_| share() == 5_000);

    registry.json(&words("switch stock v4"));
    registry.until(&status, |rollout| {
        rollout.to_string().contains("stock changed to v4 100%")
    });
    assert_eq!(share(), 5_000);
    registry.json(&words("rollback stock v4"));
    registry.stdout(&words("rollout wait front --timeout=4m"));
    assert_eq!(share(), 10_000);
}
