//! Tests salvaging a snapshot from a stopped replica with a corrupt log.

use std::fs;

use trimtab_tests::eventually::wait_until;
use trimtab_tests::harness::Harness;
use trimtab_tests::registry::Registry;

use super::{json, names};
use crate::process::{TRIMTAB, run, start, start_registry};

const SECTOR_BYTES: usize = 512;

/// Registers one instance per port, each in its own log record.
fn register(registry: &Registry, ports: std::ops::Range<u16>) {
    for port in ports {
        let (id, address) = (format!("instance-{port}"), format!("127.0.0.1:{port}"));
        let mut instance = registry.start_command(&[
            "register",
            "catalog",
            "v1",
            &address,
            "--check=none",
            "--id",
            &id,
            "--ttl",
            "10m",
        ]);
        instance.line();
        instance.kill();
    }
}

/// Finds the first log segment containing `text`, and returns its path, contents and match offset.
fn find(data: &str, text: &str) -> (String, Vec<u8>, usize) {
    let segments = names(data)
        .into_iter()
        .filter(|name| name.ends_with(".wal"));
    let mut found = segments.filter_map(|name| {
        let path = format!("{data}/{name}");
        let bytes = fs::read(&path).unwrap();
        let at = bytes
            .windows(text.len())
            .position(|part| part == text.as_bytes())?;
        Some((path, bytes, at))
    });
    found.next().unwrap()
}

#[test]
fn zeroed_log_tail_is_reported_and_earlier_entries_are_restorable() {
    let mut registry = start_registry();
    register(&registry, 9001..9005);
    registry.kill(1);
    let (data, file) = (
        registry.data_dir(1).display().to_string(),
        registry.temp_path("rest.snap"),
    );
    let (path, mut bytes, at) = find(&data, "instance-9003");
    bytes[at - at % SECTOR_BYTES..].fill(0);
    fs::write(path, bytes).unwrap();

    let save = ["snapshot", "save", &file, "--data-dir", &data];
    let rejected = run(&save);
    assert_eq!(rejected.code, Some(1), "{}", rejected.stdout);
    assert!(
        rejected.stderr.contains("--allow-stale"),
        "{}",
        rejected.stderr
    );
    let mut replica = start(&["serve", "--listen", "127.0.0.1:0", "--data-dir", &data]);
    assert_eq!(replica.wait().code(), Some(1));

    let saved = run(&[&save[..], &["--allow-stale"]].concat());
    assert!(saved.stderr.contains("are missing"), "{}", saved.stderr);
    let new = registry.temp_path("new");
    let restored = json(&["snapshot", "restore", &file, "--data-dir", &new]);
    assert_eq!(restored["instances"], 2);
}

#[test]
fn bit_flip_in_snapshotted_entry_does_not_prevent_save() {
    let mut registry = Harness::replicas(1)
        .flags(&["--snapshot-count", "5"])
        .spawn(TRIMTAB);
    register(&registry, 9001..9008);
    let (data, file) = (
        registry.data_dir(1).display().to_string(),
        registry.temp_path("all.snap"),
    );
    wait_until("a snapshot", || {
        (!names(&data).contains(&"1.snapshot".to_owned())).then_some(())
    });
    registry.kill(1);
    let (path, mut bytes, at) = find(&data, "instance-9001");
    bytes[at] ^= 1;
    fs::write(&path, bytes).unwrap();

    let saved = json(&["snapshot", "save", &file, "--data-dir", &data]);
    assert_eq!(saved["instances"], 7);
    assert_eq!(saved["source"], "directory");
    assert!(saved["damage"].as_str().unwrap().contains(&path), "{saved}");
}
