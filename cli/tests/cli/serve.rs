//! Tests for `trimtab serve`: startup, shutdown, crash recovery and data directory loss.

use serde_json::Value;
use trimtab_tests::harness::Harness;

use crate::process::{SHORT_TIMEOUT, TRIMTAB, run, start, start_registry};

#[test]
fn replica_shuts_down_gracefully() {
    let mut registry = start_registry();
    assert_eq!(registry.stop(1), Some(0));
    registry
        .run(&["services", "--timeout", "200ms", "--output=json"])
        .assert_error(3, "unavailable");
}

#[test]
fn acknowledged_writes_survive_crash() {
    let mut registry = start_registry();
    let _registered = registry.register("catalog", "v41", "a", "127.0.0.1:9001");
    let before = registry.json(&["history", "catalog"]);
    registry.start(&[1]);
    assert_eq!(registry.json(&["history", "catalog"]), before);
}

#[test]
fn replica_stops_when_its_stdin_closes() {
    let directory = tempfile::tempdir().unwrap();
    let mut replica = start(&[
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--data-dir",
        directory.path().to_str().unwrap(),
        "--until-stdin-closes",
    ]);
    let line = replica.line();
    assert!(
        line.starts_with("trimtab replica 1 ready on 127.0.0.1:"),
        "{line}"
    );
    replica.close_stdin();
    assert_eq!(replica.wait().code(), Some(0));
}

#[test]
fn public_listen_address_requires_tls_or_insecure() {
    let directory = tempfile::tempdir().unwrap();
    let done = run(&[
        "serve",
        "--listen",
        "0.0.0.0:0",
        "--data-dir",
        directory.path().to_str().unwrap(),
    ]);
    assert_eq!(done.code, Some(2));
    assert!(done.stderr.contains("--insecure"), "{}", done.stderr);
}

#[test]
fn wildcard_address_cannot_be_advertised() {
    for flags in [
        ["--advertise", "0.0.0.0:7070"],
        ["--advertise", "[::]:7070"],
        ["--peers", "1=0.0.0.0:7070"],
    ] {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().to_str().unwrap();
        let serve = ["serve", "--listen", "127.0.0.1:0", "--data-dir", data];
        let done = run(&[&serve[..], &["--until-stdin-closes"], &flags].concat());
        assert_eq!(done.code, Some(2), "{flags:?}: {}", done.stderr);
        assert!(done.stderr.contains("cannot connect"), "{}", done.stderr);
    }
}

#[test]
fn replica_rejects_changes_while_data_directory_is_missing() {
    let registry = start_registry();
    let _registered = registry.register("catalog", "v41", "a", "127.0.0.1:9001");
    let (data, moved) = (
        registry.data_dir(1).display().to_string(),
        registry.temp_path("moved"),
    );
    std::fs::rename(&data, &moved).unwrap();
    registry.until(&["cluster", "status"], |status| {
        status["alarms"]
            .to_string()
            .contains("was deleted or moved")
    });
    let rejected = registry.run(&["switch", "catalog", "v41", "--timeout", SHORT_TIMEOUT]);
    assert_ne!(rejected.code, Some(0));
    assert!(
        rejected.stderr.contains("snapshot save"),
        "{}",
        rejected.stderr
    );
    let snapshot = registry.temp_path("saved.snap");
    let saved = registry.run(&["snapshot", "save", &snapshot, "--allow-stale"]);
    assert_eq!(saved.code, Some(0), "{}", saved.stderr);
    std::fs::rename(&moved, &data).unwrap();
    registry.until(&["switch", "catalog", "v41"], |response| {
        !response.is_null()
    });
}

#[test]
fn failing_snapshot_raises_an_alarm_without_halting_the_replica() {
    let registry = Harness::replicas(1)
        .flags(&["--snapshot-count=10"])
        .spawn(TRIMTAB);
    // Directories block the snapshots' temporary files. Unlike permissions, this also stops root.
    let obstacles: Vec<_> = (10..200)
        .map(|index| registry.data_dir(1).join(format!("{index}.snapshot.new")))
        .collect();
    for obstacle in &obstacles {
        std::fs::create_dir(obstacle).unwrap();
    }
    let register = |port: u16| {
        let (id, address) = (format!("i{port}"), format!("127.0.0.1:{port}"));
        registry.register("catalog", "v41", &id, &address)
    };
    let has_alarm = |status: &Value| {
        let alarms = status["alarms"].to_string();
        alarms.contains("can't take a snapshot")
    };

    let _registered: Vec<_> = (9_001..=9_010).map(register).collect();
    registry.until(&["cluster", "status"], has_alarm);
    registry.until(&["status"], has_alarm);
    let _registered_later = register(9_011);

    for obstacle in &obstacles {
        std::fs::remove_dir(obstacle).unwrap();
    }
    registry.until(&["cluster", "status"], |status| {
        !status.is_null() && !has_alarm(status)
    });
    assert!(!registry.log(1).contains("suspending Raft"));
}

#[test]
fn directory_that_lost_its_log_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("callers"), []).unwrap();
    let data_dir = directory.path().to_str().unwrap();
    let done = run(&["serve", "--listen", "127.0.0.1:0", "--data-dir", data_dir]);
    assert_ne!(done.code, Some(0));
    assert!(
        done.stderr.contains("put the log files back"),
        "{}",
        done.stderr
    );
    let left = std::fs::read_dir(directory.path()).unwrap();
    assert_eq!(left.count(), 1, "no files should be created");
}
