//! Damaged snapshots, full disks and interrupted commands.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use trimtab_proto::internal::v1::SnapshotFileHeader;
use trimtab_registry::command::{Command as Ask, Register};
use trimtab_registry::instance::{Capacity, DeclaredStatus, InstanceSpec, Metadata, Ttl};
use trimtab_registry::name::{Address, GroupName, InstanceId, ServiceName, Zone};
use trimtab_registry::revision::Position;
use trimtab_registry::state::Registry as State;
use trimtab_registry::text::Identity;
use trimtab_server::backup::format;
use trimtab_server::raft::entry::encode_state;
use trimtab_server::raft::membership::Membership;
use trimtab_tests::eventually::PATIENCE;

use super::{has_registry_data, json, names, registry};
use crate::process::{run, trimtab};

/// An interrupted copy leaves truncated or missing files.
#[test]
fn incomplete_data_directory_is_refused_by_every_command_and_not_changed() {
    let (mut registry, held) = registry();
    drop(held);
    assert_eq!(registry.stop(1), Some(0));
    let (data, copy) = (
        registry.data_dir(1).display().to_string(),
        registry.beside("copy.snap"),
    );
    let path = |name: &String| format!("{data}/{name}");
    let files = || -> Vec<(String, Vec<u8>)> {
        let read = |name: String| (name.clone(), fs::read(path(&name)).unwrap());
        names(&data).into_iter().map(read).collect()
    };
    let whole = files();
    assert!(whole.len() >= 2, "there is a log and a snapshot");
    let is_refused = || {
        let left = files();
        for arguments in [
            &["snapshot", "inspect", "--data-dir", &data][..],
            &["snapshot", "save", &copy, "--data-dir", &data],
            &["serve", "--listen", "127.0.0.1:0", "--data-dir", &data],
        ] {
            let refused = run(arguments);
            assert_eq!(refused.code, Some(1), "{}", refused.stderr);
            let way_out = "run `trimtab cluster readmit ID`";
            assert!(refused.stderr.contains(way_out), "{}", refused.stderr);
            assert!(files() == left, "{arguments:?} changed the files");
        }
    };
    let needed = whole.iter().filter(|(name, _)| has_registry_data(name));
    for (name, bytes) in needed {
        for length in [0, bytes.len() / 2, bytes.len() - 1] {
            fs::write(path(name), &bytes[..length]).unwrap();
            is_refused();
        }
        if name.ends_with(".snapshot") {
            fs::remove_file(path(name)).unwrap();
            is_refused();
        }
        fs::write(path(name), bytes).unwrap();
    }
    let inspected = json(&["snapshot", "inspect", "--data-dir", &data]);
    assert_eq!(inspected["instances"], 2);
    assert!(files() == whole, "`inspect` changes no files");
}

#[test]
fn damaged_snapshot_is_refused_with_the_damage() {
    let (registry, _held) = registry();
    let file = registry.beside("registry.snap");
    registry.json(&["snapshot", "save", &file]);
    let whole = fs::read(&file).unwrap();
    let data = registry.beside("restored");
    let refused = |content: &[u8]| {
        let damaged = registry.beside("damaged.snap");
        fs::write(&damaged, content).unwrap();
        let inspected = run(&["snapshot", "inspect", &damaged]);
        assert_eq!(inspected.code, Some(1));
        let restored = run(&["snapshot", "restore", &damaged, "--data-dir", &data]);
        assert_eq!(restored.code, Some(1));
        assert_eq!(restored.stderr, inspected.stderr);
        assert!(!Path::new(&data).exists());
        restored.stderr
    };
    let short = refused(&whole[..whole.len() - 9]);
    assert!(short.contains("it is damaged or incomplete"), "{short}");
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 4;
    let flipped = refused(&flipped);
    assert!(flipped.contains("its checksum does not match"), "{flipped}");
    let long = refused(&[&whole[..], b"x"].concat());
    assert!(long.contains("it is damaged or incomplete"), "{long}");
    let foreign = refused(b"#!/bin/sh");
    assert!(foreign.contains("it is not a snapshot file"), "{foreign}");
    let missing = run(&["snapshot", "inspect", "no such file"]);
    assert!(
        missing
            .stderr
            .contains("cannot read no such file: No such file")
    );
}

/// Runs a command that cannot write files longer than this many blocks, as on a full disk. Returns
/// its exit code and its stderr.
fn run_on_a_full_disk(blocks: u32, arguments: &[&str]) -> (Option<i32>, String) {
    let command = trimtab(arguments);
    let limit = format!("trap '' XFSZ; ulimit -f {blocks}; exec \"$0\" \"$@\"");
    let output = Command::new("sh")
        .args(["-c", &limit])
        .arg(command.get_program())
        .args(command.get_args())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    (output.status.code(), stderr)
}

#[test]
fn full_disk_leaves_no_partial_file() {
    let (registry, _held) = registry();
    let directory = registry.beside("disk");
    fs::create_dir(&directory).unwrap();
    let file = format!("{directory}/registry.snap");
    let save = [
        "snapshot",
        "save",
        &file,
        "--endpoints",
        &registry.endpoints(),
    ];
    let (code, stderr) = run_on_a_full_disk(0, &save);
    assert_eq!(code, Some(1), "{stderr}");
    assert!(
        stderr.contains(&format!("cannot write {file}: ")),
        "{stderr}"
    );
    assert_eq!(names(&directory), [""; 0]);
    // A failed `snapshot save --force` keeps the existing file.
    assert_eq!(run(&save).code, Some(0));
    let before = fs::read(&file).unwrap();
    let force = [&save[..], &["--force"]].concat();
    assert_eq!(run_on_a_full_disk(0, &force).0, Some(1));
    assert_eq!(fs::read(&file).unwrap(), before);

    let data = registry.beside("restored");
    let restore = ["snapshot", "restore", &file, "--data-dir", &data];
    let (code, stderr) = run_on_a_full_disk(8, &restore);
    assert_eq!(code, Some(1), "{stderr}");
    assert_eq!(names(&data), [""; 0], "{stderr}");
    assert_eq!(run(&restore).code, Some(0));
}

#[test]
fn interrupted_restore_is_not_taken_for_a_replica() {
    let (registry, _held) = registry();
    let file = registry.beside("registry.snap");
    registry.json(&["snapshot", "save", &file]);
    let data = registry.beside("restored");
    fs::create_dir(&data).unwrap();
    let unfinished = format!("{data}/1000000005.snapshot.new");
    fs::write(&unfinished, "half").unwrap();
    for arguments in [
        &["serve", "--listen", "127.0.0.1:0", "--data-dir", &data][..],
        &["snapshot", "restore", &file, "--data-dir", &data],
        &["snapshot", "inspect", "--data-dir", &data],
    ] {
        let refused = run(arguments);
        assert_ne!(refused.code, Some(0));
        assert!(refused.stderr.contains(INTERRUPTED), "{}", refused.stderr);
    }
    assert_eq!(names(&data), ["1000000005.snapshot.new"]);
    fs::remove_file(unfinished).unwrap();
    assert_eq!(
        run(&["snapshot", "restore", &file, "--data-dir", &data]).code,
        Some(0)
    );
}

/// A part of the error message for a directory with an unfinished restore.
const INTERRUPTED: &str = "If `trimtab snapshot restore` was interrupted, remove the directory";

/// The number of instances in the large snapshot. It has a few megabytes.
const MANY: u64 = 20_000;

/// Writes a snapshot file with [`MANY`] instances of one service.
fn large_snapshot(path: &str) {
    let mut state = State::new();
    for number in 1..=MANY {
        let spec = InstanceSpec {
            id: InstanceId::parse(&format!("instance-{number}")).unwrap(),
            group: GroupName::parse("v1").unwrap(),
            address: Address::parse(&format!("127.1.{}.{}:80", number / 256, number % 256))
                .unwrap(),
            zone: Zone::parse("eu-west-1a").unwrap(),
            capacity: Capacity::default(),
            metadata: Metadata::new(BTreeMap::from([("build".into(), "x".repeat(100))])).unwrap(),
            status: DeclaredStatus::Ready,
            process_id: None,
            first_lease: None,
            tls_identity: None,
            may_take_address: true,
            registered_by: Identity::default(),
        };
        let register = Ask::Register(Register {
            service: ServiceName::parse("catalog").unwrap(),
            instance: spec,
            ttl: Ttl::default(),
            at_ms: 0,
            known_route: None,
        });
        let at = Position {
            index: number,
            term: 1,
        };
        state.apply(at, &register).outcome.unwrap();
    }
    let header = SnapshotFileHeader::default();
    let parts: Vec<Bytes> = format::encode(&header, encode_state(&Membership::default(), &state));
    fs::write(path, parts.concat()).unwrap();
}

/// The minimum and maximum number of restores to kill, each after another time. After the minimum,
/// the test ends when one restore was killed while it wrote.
const KILLS_MIN: u32 = 16;
const KILLS_MAX: u32 = 160;
/// Much shorter than the time that a restore needs to write its files.
const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// After SIGKILL at any time, the data directory is complete or missing, or commands report the
/// interrupted restore.
#[test]
fn killed_restore_is_complete_or_reported_as_interrupted() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("large.snap");
    let file = file.to_str().unwrap();
    large_snapshot(file);
    let mut unfinished = 0;
    for attempt in 0..KILLS_MAX {
        let data = directory.path().join(format!("restored-{attempt}"));
        let data = data.to_str().unwrap();
        let mut restore = trimtab(&["snapshot", "restore", file, "--data-dir", data])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        // A restore writes only in a short time at its end, so the delay begins with that time.
        let deadline = Instant::now() + PATIENCE;
        while !Path::new(data).exists() {
            assert!(Instant::now() < deadline, "the restore made no directory");
            thread::sleep(POLL_INTERVAL);
        }
        thread::sleep(POLL_INTERVAL * (attempt % KILLS_MIN).pow(2));
        restore.kill().unwrap();
        let ended = restore.wait().unwrap();
        let looked = run(&[
            "snapshot",
            "inspect",
            "--data-dir",
            data,
            "--output",
            "json",
        ]);
        if looked.code == Some(0) {
            assert_eq!(looked.json()["instances"], MANY);
        } else if looked.stderr.contains(INTERRUPTED) {
            unfinished += 1;
        } else {
            assert!(looked.stderr.contains("there is no "), "{}", looked.stderr);
        }
        assert!(!ended.success() || looked.code == Some(0));
        fs::remove_dir_all(data).ok();
        if attempt >= KILLS_MIN && unfinished > 0 {
            return;
        }
    }
    panic!("none of {KILLS_MAX} restores was killed while it wrote");
}
