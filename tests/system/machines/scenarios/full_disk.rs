//! The disk of the leader is full for some seconds. The replica leaves consensus, serves reads, and
//! recovers.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use trimtab_tests::eventually::wait_until;

use crate::stage::{Setting, Stage};

/// The size of the disk of each replica. The data of this scenario needs only a small part of it.
const DISK: &str = "32m";

pub(super) fn play(directory: &Path) -> String {
    let mut stage = Stage::empty(directory, Setting::default());
    stage.replicas.on_small_disks(DISK);
    stage.start_replicas();
    stage.set();
    let leader = stage.leader();
    let others = stage.replicas.others(&[leader]);
    stage.steady = others.clone();
    stage.answering = vec![leader];
    let ballast = stage.replicas.data_dir(leader).join("ballast");
    fill(&ballast);
    wait_until("the replica to report that it is halted", || {
        halted(&stage, leader).filter(|why| !why.is_empty())
    });
    let why = halted(&stage, leader).unwrap_or_default();
    let why = why.split(';').next().unwrap_or_default();
    let probe = |stage: &Stage, path| stage.replicas.probe(&stage.network, leader, path);
    let until_readiness = |stage: &Stage, code| {
        wait_until(code, || (probe(stage, "/readyz") == code).then_some(()));
    };
    until_readiness(&stage, "503");
    assert_eq!(probe(&stage, "/livez"), "200");
    let outage = stage.changes_go_on();
    stage.replicas.leader(&stage.network, &others);
    assert!(
        stage.replicas.view(&stage.network, leader).is_some(),
        "replica {leader} does not answer"
    );
    stage.let_run(Duration::from_secs(3));
    std::fs::remove_file(&ballast).expect("the file is removed");
    wait_until("the replica to continue", || {
        halted(&stage, leader).filter(String::is_empty)
    });
    until_readiness(&stage, "200");
    // The replica must not continue while the disk is full.
    let returns = stage
        .replicas
        .said(leader, "the disk works again; this replica continues");
    assert_eq!(returns, 1, "replica {leader} must continue exactly once");
    let counts = stage.finish();
    format!("{why:?}, changes went on after {outage:.1?}; {counts}")
}

/// Writes a file until the disk is full.
fn fill(path: &Path) {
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
}

/// The alarm of a halted replica. Empty if the replica is not halted, `None` if it does not answer.
fn halted(stage: &Stage, id: u64) -> Option<String> {
    let status: Value = stage.replicas.status(&stage.network, id)?;
    let mut alarms = status["alarms"]
        .as_array()?
        .iter()
        .filter_map(|alarm| alarm["message"].as_str());
    let raised = alarms.find(|alarm| alarm.starts_with(&format!("replica {id} is halted")));
    Some(raised.unwrap_or_default().to_owned())
}
