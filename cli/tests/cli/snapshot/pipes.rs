//! Tests snapshots with pipes, symlinks and freshly formatted volumes.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::Path;

use super::{json, names, registry};
use crate::process::trimtab;

#[test]
fn snapshot_round_trips_through_stdout_and_stdin() {
    let (registry, _registered) = registry();
    let (directory, link) = (registry.temp_path("work"), registry.temp_path("stdout"));
    fs::create_dir(&directory).unwrap();
    // Use a private equivalent of `/dev/stdout`, so that a bug can't overwrite the real symlink.
    symlink("/dev/fd/1", &link).unwrap();
    for (number, target) in [&["-"][..], &[&link], &[&link, "--force"]]
        .into_iter()
        .enumerate()
    {
        let save = ["snapshot", "save", "--endpoints", &registry.endpoints()];
        let mut save = trimtab(&[&save[..], target].concat());
        let saved = save.current_dir(&directory).output().unwrap();
        let stderr = String::from_utf8(saved.stderr).unwrap();
        assert!(stderr.contains("2 instances"), "{target:?}: {stderr}");
        assert_eq!(names(&directory), [""; 0]);
        assert!(Path::new(&link).is_symlink());

        let (file, data) = (
            registry.temp_path("piped"),
            registry.temp_path(&number.to_string()),
        );
        fs::write(&file, saved.stdout).unwrap();
        let mut restore = trimtab(&["snapshot", "restore", "-", "--data-dir", &data]);
        let restored = restore.stdin(File::open(&file).unwrap()).output().unwrap();
        assert!(restored.status.success(), "{restored:?}");
    }
}

#[test]
fn force_writes_through_symlink() {
    let (registry, _registered) = registry();
    let (link, file) = (
        registry.temp_path("latest"),
        registry.temp_path("monday.snap"),
    );
    fs::write(&file, "old").unwrap();
    symlink("monday.snap", &link).unwrap();
    registry
        .run(&["snapshot", "save", &link, "--output=json"])
        .assert_error(1, "rejected");
    registry.json(&["snapshot", "save", &link, "--force"]);
    assert!(Path::new(&link).is_symlink());
    assert_eq!(json(&["snapshot", "inspect", &file])["instances"], 2);

    // Pipes other than stdout work too.
    let pipe = registry.temp_path("stderr");
    symlink("/dev/fd/2", &pipe).unwrap();
    let save = [
        "snapshot",
        "save",
        &pipe,
        "--force",
        "--endpoints",
        &registry.endpoints(),
    ];
    assert!(
        trimtab(&save)
            .output()
            .unwrap()
            .stderr
            .starts_with(b"TRIMSNAP")
    );
}

#[test]
fn restore_accepts_a_new_volume() {
    let (registry, _registered) = registry();
    let (file, data) = (
        registry.temp_path("backup.snap"),
        registry.temp_path("volume"),
    );
    registry.json(&["snapshot", "save", &file]);
    fs::create_dir_all(format!("{data}/lost+found")).unwrap();
    json(&["snapshot", "restore", &file, "--data-dir", &data]);
    assert_eq!(
        json(&["snapshot", "inspect", "--data-dir", &data])["instances"],
        2
    );
}
