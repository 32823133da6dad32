//! Tests saving, inspecting and restoring registry state with `trimtab snapshot`.

mod damaged_log;
#[cfg(feature = "full")]
mod faults;
mod pipes;

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use serde_json::{Value, json};
use trimtab_tests::process::Process;
use trimtab_tests::registry::Registry;

use crate::golden;
use crate::process::{run, start, start_registry};

/// Starts a registry where `catalog` has been switched from v41 to v42.
fn registry() -> (Registry, Vec<Process>) {
    let registry = start_registry();
    let held = vec![
        registry.register("catalog", "v41", "a1", "127.0.0.1:9001"),
        registry.register("catalog", "v42", "b1", "127.0.0.1:9003"),
    ];
    registry.json(&["switch", "catalog", "v42", "--no-wait"]);
    (registry, held)
}

fn names(directory: &str) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let name = |entry: std::io::Result<fs::DirEntry>| entry.unwrap().file_name();
    let mut names: Vec<String> = entries
        .map(|entry| name(entry).to_string_lossy().into_owned())
        .collect();
    names.sort();
    names
}

/// Returns `true` for log and snapshot files, as opposed to files that hold replica-local state.
fn has_registry_data(file: &str) -> bool {
    file.ends_with(".wal") || file.ends_with(".snapshot")
}

fn json(arguments: &[&str]) -> Value {
    let mut all = arguments.to_vec();
    all.extend(["--output", "json"]);
    run(&all).json()
}

/// Starts a replica from `data_dir` and returns its process and address.
fn serve(data_dir: &str) -> (Process, String) {
    let replica = start(&[
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--data-dir",
        data_dir,
        "--output",
        "json",
    ]);
    let ready: Value = serde_json::from_str(&replica.line()).unwrap();
    let address = ready["address"].as_str().unwrap().to_owned();
    (replica, address)
}

#[test]
fn live_snapshot_restores_as_new_cluster() {
    let (registry, held) = registry();
    let history = registry.json(&["history", "catalog"]);
    let file = registry.temp_path("registry.snap");
    let saved = registry.json(&["snapshot", "save", &file]);
    golden::check_json("snapshot-save.json", &saved);
    let inspected = json(&["snapshot", "inspect", &file]);
    assert_eq!(inspected, saved);

    let data = registry.temp_path("restored");
    let restore = ["snapshot", "restore", &file, "--data-dir", &data];
    let restored = json(&[&restore[..], &["--settle-time", "0s"]].concat());
    golden::check_json("snapshot-restore.json", &restored);
    let bumped = saved["index"].as_u64().unwrap() + 1_000_000_000;
    assert_eq!(restored["revision"].as_u64(), Some(bumped));
    assert_ne!(restored["cluster_id"], saved["cluster_id"]);

    let (replica, address) = serve(&data);
    let there = |arguments: &[&str]| {
        let mut all = arguments.to_vec();
        all.extend(["--endpoints", &address]);
        json(&all)
    };
    assert_eq!(there(&["history", "catalog"]), history);
    let view = there(&["resolve", "catalog"]);
    assert_eq!(view["revision"].as_u64(), Some(bumped));
    // Use `--force`, because no instance has renewed its lease since the restore.
    let rolled_back = there(&["rollback", "catalog", "--no-wait", "--force"]);
    assert!(rolled_back["revision"].as_u64() > Some(bumped));
    let back = there(&["resolve", "catalog"]);
    assert_eq!(back["route"]["weights"]["v41"], 10_000);
    drop((replica, held));
}

#[test]
fn outdated_restored_route_raises_alarm_while_old_release_runs() {
    let mut registry = start_registry();
    let _old = registry.register("catalog", "v2", "old", "127.0.0.1:9002");
    let file = registry.temp_path("yesterday.snap");
    registry.json(&["snapshot", "save", &file]);

    let _new = registry.register("catalog", "v9", "new", "127.0.0.1:9009");
    registry.json(&["switch", "catalog", "v9"]);
    // Registering another instance ensures that the instances have learned the new route.
    let _later = registry.register("catalog", "v9", "later", "127.0.0.1:9010");
    assert_eq!(registry.stop(1), Some(0));

    let data = registry.temp_path("restored");
    let restored = run(&[
        "snapshot",
        "restore",
        &file,
        "--data-dir",
        &data,
        "--settle-time",
        "6s",
    ]);
    assert_eq!(restored.code, Some(0), "{}", restored.stderr);
    let _replica = start(&[
        "serve",
        "--listen",
        &registry.endpoints(),
        "--data-dir",
        &data,
    ]);

    let outdated = |status: &Value| {
        let mut alarms = status["alarms"].as_array().into_iter().flatten();
        alarms
            .find(|alarm| alarm["kind"] == "route_outdated")
            .cloned()
    };
    registry.until(&["resolve", "catalog"], |view| {
        view["instances"].as_array().map(Vec::len) == Some(3)
    });
    let status = registry.until(&["status", "catalog"], |status| {
        status["registers_within_ms"].is_null() && outdated(status).is_some()
    });
    assert_eq!(outdated(&status).unwrap()["severity"], "critical");
    assert_eq!(status["route"]["weights"], json!({"v2": 10_000}));

    registry.stdout(&["reroute"]);
    let status = registry.json(&["status", "catalog"]);
    assert_eq!(status["route"]["weights"], json!({"v9": 10_000}));
    assert_eq!(outdated(&status), None);
}

#[test]
fn services_released_since_the_backup_are_listed_and_rerouted() {
    let mut registry = start_registry();
    let register = |service: &str, group: &str, port: u16| {
        let (id, address) = (format!("{service}-{group}"), format!("127.0.0.1:{port}"));
        let arguments = [
            "register",
            service,
            group,
            &address,
            "--check=none",
            "--id",
            &id,
            "--ttl",
            "5s",
        ];
        let held = registry.start_command(&arguments);
        assert!(held.line().contains(&id));
        held
    };
    let services = ["cart", "catalog", "search"];
    let old = services.map(|service| register(service, "v41", 9041));
    let _rejected = register("search", "v42", 9042);
    registry.json(&["canary", "search", "v42"]);
    let file = registry.temp_path("yesterday.snap");
    registry.json(&["snapshot", "save", &file]);
    let _new = services.map(|service| register(service, "v43", 9043));
    registry.json(&[
        "switch",
        "cart=v43",
        "catalog=v43",
        "search=v43",
        "--min-ready",
        "1",
    ]);
    for held in old {
        assert_eq!(held.terminate(), Some(0));
    }
    assert_eq!(registry.stop(1), Some(0));
    let data = registry.temp_path("restored");
    let restore = ["snapshot", "restore", &file, "--data-dir", &data];
    let restored = run(&[&restore[..], &["--settle-time", "6s"]].concat());
    assert_eq!(restored.code, Some(0), "{}", restored.stderr);
    let serve = [
        "serve",
        "--listen",
        &registry.endpoints(),
        "--data-dir",
        &data,
    ];
    let _replica = start(&serve);

    registry.until(&["status", "cart"], Value::is_object);
    let early = registry.run(&["reroute", "--dry-run"]);
    assert_eq!(early.code, Some(3), "{}", early.stderr);
    let reported = "instances are still registering";
    assert!(early.stderr.contains(reported), "{}", early.stderr);

    for service in services {
        registry.until(&["status", service], |status| {
            status["registers_within_ms"].is_null()
                && status["fallback_route"]["weights"] == json!({"v43": 10_000})
        });
    }
    let status = registry.run(&["status"]).stdout;
    let words: Vec<&str> = status.split_whitespace().collect();
    let reported = "routed to a group with no ready instances: cart, catalog, search. \
                    To find replacement groups: trimtab reroute --dry-run";
    assert!(words.join(" ").contains(reported), "{status}");

    let weights = |service: &str| {
        let status = registry.json(&["status", service]);
        status["route"]["weights"].clone()
    };
    let planned = registry.run(&["reroute", "--dry-run"]).stdout;
    assert!(planned.contains("would be v43 100%"), "{planned}");
    assert_eq!(weights("cart"), json!({"v41": 10_000}));
    let done = registry.run(&["reroute"]);
    assert_eq!(done.code, Some(0), "{}{}", done.stdout, done.stderr);
    for service in services {
        assert_eq!(weights(service), json!({"v43": 10_000}));
    }
    let over = registry.run(&["reroute"]);
    assert_eq!((over.code, over.stdout.as_str()), (Some(0), ""));
}

#[test]
fn snapshot_commands_print_the_contents_and_the_next_step() {
    let (registry, _registered) = registry();
    let file = registry.temp_path("registry.snap");
    let saved = registry.run(&["snapshot", "save", &file]);
    assert_eq!(saved.code, Some(0), "{}", saved.stderr);
    let line = |name: &str| {
        let found = saved.stdout.lines().find(|line| line.starts_with(name));
        found
            .unwrap_or_else(|| panic!("{}", saved.stdout))
            .to_owned()
    };
    assert!(line("type").ends_with("running registry, confirmed by a quorum"));
    assert!(line("contents").ends_with("1 service, 2 groups, 2 instances"));
    assert_eq!(run(&["snapshot", "inspect", &file]).stdout, saved.stdout);
    let data = registry.temp_path("restored");
    let restored = run(&["snapshot", "restore", &file, "--data-dir", &data]);
    assert!(
        restored
            .stdout
            .starts_with("restored 1 service, 2 groups, 2 instances into ")
    );
    let next = format!(
        "to start the replica: trimtab serve --id 1 --advertise 127.0.0.1:7070 --data-dir {data}"
    );
    assert!(restored.stderr.contains(&next), "{}", restored.stderr);
}

#[test]
fn reading_data_directory_requires_stopped_replica() {
    let (mut registry, held) = registry();
    let (data, file) = (
        registry.data_dir(1).display().to_string(),
        registry.temp_path("survivor.snap"),
    );
    let save = ["snapshot", "save", &file, "--data-dir", &data];
    for arguments in [&save[..], &["snapshot", "inspect", "--data-dir", &data]] {
        let rejected = run(arguments);
        assert_eq!(rejected.code, Some(1), "{}", rejected.stderr);
        let reported = "is in use by another process";
        assert!(rejected.stderr.contains(reported), "{}", rejected.stderr);
    }
    assert!(!Path::new(&file).exists());
    drop(held);
    assert_eq!(registry.stop(1), Some(0));
    let inspected = json(&["snapshot", "inspect", "--data-dir", &data]);
    golden::check_json("snapshot-inspect-directory.json", &inspected);
    let saved = json(&save);
    for field in [
        "index",
        "term",
        "cluster_id",
        "replica",
        "instances",
        "members",
    ] {
        assert_eq!(saved[field], inspected[field], "{field}");
    }
    assert_eq!(saved["source"], "directory");

    let nowhere = registry.temp_path("nowhere");
    let missing = run(&["snapshot", "inspect", "--data-dir", &nowhere]);
    assert_eq!(missing.code, Some(1));
    assert!(
        missing.stderr.contains("no log found"),
        "{}",
        missing.stderr
    );
    assert!(
        !Path::new(&nowhere).exists(),
        "inspect should not create it"
    );
}

/// These files are sensitive because they list every instance's address.
#[cfg(unix)]
#[test]
fn data_and_snapshots_are_not_readable_by_other_users() {
    use std::os::unix::fs::PermissionsExt;
    let mode = |path: &str| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let (mut registry, _registered) = registry();
    let (data, file) = (
        registry.data_dir(1).display().to_string(),
        registry.temp_path("registry.snap"),
    );
    let files_in = |data: &str| -> Vec<String> {
        let names = names(data).into_iter();
        names.map(|name| format!("{data}/{name}")).collect()
    };
    let is_private = |data: &str| {
        // The running replica may rename a temporary file after we list it.
        let files = files_in(data).into_iter().map(fs::metadata);
        let files = files.filter_map(|file| match file {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            file => Some(file.unwrap()),
        });
        let modes: Vec<u32> = files.map(|file| file.permissions().mode()).collect();
        !modes.is_empty() && modes.iter().all(|mode| mode & 0o777 == 0o600)
    };
    registry.json(&["snapshot", "save", &file]);
    assert_eq!((mode(&data), mode(&file)), (0o700, 0o600));
    assert!(is_private(&data));
    let restored = registry.temp_path("restored");
    json(&["snapshot", "restore", &file, "--data-dir", &restored]);
    assert_eq!(mode(&restored), 0o700);
    assert!(is_private(&restored));
    // On startup, the replica restricts its own files' permissions. It leaves the directory's
    // alone, since that may contain other files.
    let copied = files_in(&data).into_iter();
    for file in copied.filter(|file| has_registry_data(file)) {
        fs::set_permissions(file, PermissionsExt::from_mode(0o644)).unwrap();
    }
    fs::set_permissions(&data, PermissionsExt::from_mode(0o755)).unwrap();
    registry.start(&[1]);
    assert_eq!(mode(&data), 0o755);
    assert!(is_private(&data));
}

#[test]
fn overwriting_existing_file_requires_force() {
    let (registry, _registered) = registry();
    let file = registry.temp_path("registry.snap");
    fs::write(&file, "precious").unwrap();
    let rejected = registry.run(&["snapshot", "save", &file]);
    assert_eq!(rejected.code, Some(1));
    assert!(rejected.stderr.contains("--force"), "{}", rejected.stderr);
    assert_eq!(fs::read(&file).unwrap(), b"precious");
    registry.json(&["snapshot", "save", &file, "--force"]);

    let data = registry.data_dir(1).display().to_string();
    let before = names(&data);
    let rejected = run(&["snapshot", "restore", &file, "--data-dir", &data]);
    assert_eq!(rejected.code, Some(1));
    let reported = "is not empty (found ";
    assert!(rejected.stderr.contains(reported), "{}", rejected.stderr);
    assert_eq!(names(&data), before);
}
