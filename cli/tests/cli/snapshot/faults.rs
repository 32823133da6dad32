//! Tests corrupt snapshots, full disks and interrupted commands.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use super::{has_registry_data, json, names, registry};
use crate::process::{run, trimtab};

/// An interrupted copy leaves truncated or missing files.
#[test]
fn incomplete_data_directory_is_rejected_by_every_command_and_not_changed() {
    let (mut registry, held) = registry();
    drop(held);
    // Kill the replica, because a clean shutdown writes a snapshot that would mask the log damage.
    registry.kill(1);
    let (data, copy) = (
        registry.data_dir(1).display().to_string(),
        registry.temp_path("copy.snap"),
    );
    let path = |name: &String| format!("{data}/{name}");
    let files = || -> Vec<(String, Vec<u8>)> {
        let read = |name: String| (name.clone(), fs::read(path(&name)).unwrap());
        names(&data).into_iter().map(read).collect()
    };
    let whole = files();
    assert!(whole.len() >= 2, "expected a log and a snapshot");
    let is_rejected = || {
        let left = files();
        for arguments in [
            &["snapshot", "inspect", "--data-dir", &data][..],
            &["snapshot", "save", &copy, "--data-dir", &data],
            &["serve", "--listen", "127.0.0.1:0", "--data-dir", &data],
        ] {
            let rejected = run(arguments);
            assert_eq!(rejected.code, Some(1), "{}", rejected.stderr);
            let hint = "run `trimtab cluster readmit ID`";
            assert!(rejected.stderr.contains(hint), "{}", rejected.stderr);
            assert!(files() == left, "{arguments:?} changed the files");
        }
    };
    let needed = whole.iter().filter(|(name, _)| has_registry_data(name));
    for (name, bytes) in needed {
        for length in [0, bytes.len() / 2, bytes.len() - 1] {
            fs::write(path(name), &bytes[..length]).unwrap();
            is_rejected();
        }
        if name.ends_with(".snapshot") {
            fs::remove_file(path(name)).unwrap();
            is_rejected();
        }
        fs::write(path(name), bytes).unwrap();
    }
    let inspected = json(&["snapshot", "inspect", "--data-dir", &data]);
    assert_eq!(inspected["instances"], 2);
    assert!(files() == whole, "`inspect` should not modify any files");
}

#[test]
fn damaged_snapshot_is_rejected_with_reason() {
    let (registry, _registered) = registry();
    let file = registry.temp_path("registry.snap");
    registry.json(&["snapshot", "save", &file]);
    let whole = fs::read(&file).unwrap();
    let data = registry.temp_path("restored");
    let rejected = |content: &[u8]| {
        let damaged = registry.temp_path("damaged.snap");
        fs::write(&damaged, content).unwrap();
        let inspected = run(&["snapshot", "inspect", &damaged]);
        assert_eq!(inspected.code, Some(1));
        let restored = run(&["snapshot", "restore", &damaged, "--data-dir", &data]);
        assert_eq!(restored.code, Some(1));
        assert_eq!(restored.stderr, inspected.stderr);
        assert!(!Path::new(&data).exists());
        restored.stderr
    };
    let short = rejected(&whole[..whole.len() - 9]);
    assert!(short.contains("is damaged or incomplete"), "{short}");
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 4;
    let flipped = rejected(&flipped);
    assert!(flipped.contains("checksum mismatch"), "{flipped}");
    let long = rejected(&[&whole[..], b"x"].concat());
    assert!(long.contains("is damaged or incomplete"), "{long}");
    let foreign = rejected(b"#!/bin/sh");
    assert!(foreign.contains("not a snapshot file"), "{foreign}");
    let missing = run(&["snapshot", "inspect", "no such file"]);
    assert!(
        missing
            .stderr
            .contains("failed to read no such file: No such file")
    );
}

/// Simulates a full disk by limiting file size to `blocks`. Returns the exit code and stderr.
fn run_with_full_disk(blocks: u32, arguments: &[&str]) -> (Option<i32>, String) {
    run_limited(&format!("trap '' XFSZ; ulimit -f {blocks}"), arguments)
}

/// Runs the shell commands in `limits` and then `trimtab`. Returns the exit code and stderr.
fn run_limited(limits: &str, arguments: &[&str]) -> (Option<i32>, String) {
    let command = trimtab(arguments);
    let limit = format!("{limits}; exec \"$0\" \"$@\"");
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
    let (registry, _registered) = registry();
    let directory = registry.temp_path("disk");
    fs::create_dir(&directory).unwrap();
    let file = format!("{directory}/registry.snap");
    let save = [
        "snapshot",
        "save",
        &file,
        "--endpoints",
        &registry.endpoints(),
    ];
    let (code, stderr) = run_with_full_disk(0, &save);
    assert_eq!(code, Some(1), "{stderr}");
    assert!(
        stderr.contains(&format!("failed to write {file}: ")),
        "{stderr}"
    );
    assert_eq!(names(&directory), [""; 0]);
    // A failed `snapshot save --force` keeps the existing file.
    assert_eq!(run(&save).code, Some(0));
    let before = fs::read(&file).unwrap();
    let force = [&save[..], &["--force"]].concat();
    assert_eq!(run_with_full_disk(0, &force).0, Some(1));
    assert_eq!(fs::read(&file).unwrap(), before);

    let data = registry.temp_path("restored");
    let restore = ["snapshot", "restore", &file, "--data-dir", &data];
    let (code, stderr) = run_with_full_disk(8, &restore);
    assert_eq!(code, Some(1), "{stderr}");
    assert_eq!(names(&data), [""; 0], "{stderr}");
    assert_eq!(run(&restore).code, Some(0));
}

#[test]
fn interrupted_restore_is_not_mistaken_for_replica_data() {
    let (registry, _registered) = registry();
    let file = registry.temp_path("registry.snap");
    registry.json(&["snapshot", "save", &file]);
    let data = registry.temp_path("restored");
    fs::create_dir(&data).unwrap();
    let unfinished = format!("{data}/1000000005.snapshot.new");
    fs::write(&unfinished, "half").unwrap();
    for arguments in [
        &["serve", "--listen", "127.0.0.1:0", "--data-dir", &data][..],
        &["snapshot", "restore", &file, "--data-dir", &data],
        &["snapshot", "inspect", "--data-dir", &data],
    ] {
        let rejected = run(arguments);
        assert_ne!(rejected.code, Some(0));
        assert!(rejected.stderr.contains(INTERRUPTED), "{}", rejected.stderr);
    }
    assert_eq!(names(&data), ["1000000005.snapshot.new"]);
    fs::remove_file(unfinished).unwrap();
    assert_eq!(
        run(&["snapshot", "restore", &file, "--data-dir", &data]).code,
        Some(0)
    );
}

/// Part of the error for a directory that contains an unfinished restore.
const INTERRUPTED: &str = "If `trimtab snapshot restore` was interrupted, delete the directory";

/// The kernel kills a process that exceeds its file size limit, so each limit deterministically
/// interrupts the restore at a different write.
#[test]
fn killed_restore_is_complete_or_reported_as_interrupted() {
    let (registry, _registered) = registry();
    let file = registry.temp_path("registry.snap");
    let saved = registry.json(&["snapshot", "save", &file]);
    let mut interrupted = 0;
    for blocks in [0, 1, 8, 1 << 10, 1 << 30] {
        let data = registry.temp_path(&format!("restored-{blocks}"));
        let restore = ["snapshot", "restore", &file, "--data-dir", &data];
        let (code, stderr) = run_limited(&format!("ulimit -c 0; ulimit -f {blocks}"), &restore);
        let looked = run(&["snapshot", "inspect", "--data-dir", &data, "--output=json"]);
        if looked.code == Some(0) {
            assert_eq!(looked.json()["instances"], saved["instances"]);
            continue;
        }
        assert_eq!(code, None, "restore should be killed by a signal: {stderr}");
        if looked.stderr.contains(INTERRUPTED) {
            interrupted += 1;
        } else {
            assert!(looked.stderr.contains("no log found"), "{}", looked.stderr);
        }
    }
    assert!(interrupted > 0, "no restore was killed mid-write");
}
