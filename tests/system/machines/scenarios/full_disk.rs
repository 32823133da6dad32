//! Fills the leader's disk for a few seconds. The replica must keep working while only snapshots
//! fail. Once the log can't grow, it must suspend Raft, keep serving reads and then recover.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use trimtab_tests::eventually::wait_until;

use crate::fixture::{Fixture, Settings};

/// Disk size per replica, far more than the scenario's data needs.
const DISK: &str = "32m";
/// Enough space for a snapshot, but not for the new log segment that follows it.
const ROOM_FOR_A_SNAPSHOT: u64 = 512 << 10;

pub(super) fn run(directory: &Path) -> String {
    let mut fixture = Fixture::empty(directory, Settings::default());
    fixture.replicas.on_small_disks(DISK);
    fixture.start_replicas();
    fixture.start_actors();
    let leader = fixture.leader();
    let others = fixture.replicas.others(&[leader]);
    fixture.steady = others.clone();
    fixture.responsive = vec![leader];
    let ballast = fixture.replicas.data_dir(leader).join("ballast");

    let file = fill(&ballast);
    wait_until("the replica to report that snapshots fail", || {
        alarm(&fixture, leader, "can't take a snapshot").filter(|reason| !reason.is_empty())
    });
    fixture.wait_for_change();
    assert_eq!(halted(&fixture, leader).as_deref(), Some(""));

    let length = file.metadata().expect("the file exists").len();
    file.set_len(length - ROOM_FOR_A_SNAPSHOT)
        .expect("the file shrinks");
    drop(file);
    wait_until("the replica to report that it is halted", || {
        halted(&fixture, leader).filter(|reason| !reason.is_empty())
    });
    let reason = halted(&fixture, leader).unwrap_or_default();
    let reason = reason.split(';').next().unwrap_or_default();
    let probe = |fixture: &Fixture, path| fixture.replicas.probe(&fixture.network, leader, path);
    let until_readiness = |fixture: &Fixture, code| {
        wait_until(code, || (probe(fixture, "/readyz") == code).then_some(()));
    };
    until_readiness(&fixture, "503");
    assert_eq!(probe(&fixture, "/livez"), "200");
    let outage = fixture.wait_for_change();
    fixture.replicas.leader(&fixture.network, &others);
    assert!(
        fixture.replicas.view(&fixture.network, leader).is_some(),
        "replica {leader} is not serving reads"
    );
    fixture.run_for(Duration::from_secs(3));
    std::fs::remove_file(&ballast).expect("the file is removed");
    wait_until("the replica to resume", || {
        halted(&fixture, leader).filter(String::is_empty)
    });
    until_readiness(&fixture, "200");
    // More than one recovery would mean that the replica resumed while the disk was still full.
    let returns = fixture
        .replicas
        .count_log_lines(leader, "storage recovered");
    assert_eq!(returns, 1, "replica {leader} must resume exactly once");
    let counts = fixture.finish();
    format!("{reason:?}, writes resumed after {outage:.1?}; {counts}")
}

/// Writes a file until the disk is full.
fn fill(path: &Path) -> File {
    let mut file = File::create(path).expect("the file is created");
    let mut block = vec![0xb5; 1 << 20];
    while !block.is_empty() {
        match file.write_all(&block) {
            Ok(()) => {}
            // Smaller blocks fill the remaining space.
            Err(error) if error.kind() == ErrorKind::StorageFull => block.truncate(block.len() / 2),
            Err(error) => panic!("{}: {error}", path.display()),
        }
    }
    file
}

fn halted(fixture: &Fixture, id: u64) -> Option<String> {
    alarm(fixture, id, "is halted")
}

/// Returns the replica's alarm about `problem` (empty if there is none), or `None` if it doesn't
/// respond.
fn alarm(fixture: &Fixture, id: u64, problem: &str) -> Option<String> {
    let status: Value = fixture.replicas.status(&fixture.network, id)?;
    let mut alarms = status["alarms"]
        .as_array()?
        .iter()
        .filter_map(|alarm| alarm["message"].as_str());
    let raised = alarms.find(|alarm| alarm.starts_with(&format!("replica {id} {problem}")));
    Some(raised.unwrap_or_default().to_owned())
}
