//! Tests replicas that diverge after starting from an old copy of their data or restoring
//! separately.

use std::fs;
use std::path::Path;

use trimtab_tests::eventually::wait_until;
use trimtab_tests::harness::Harness;
use trimtab_tests::process::{CommandOutput, Process};
use trimtab_tests::registry::Registry;

use crate::process::{TRIMTAB, run, start, start_registry, trimtab};

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

/// Retries a command until its output satisfies `expected`.
fn until(
    what: &str,
    command: impl Fn() -> CommandOutput,
    expected: impl Fn(&CommandOutput) -> bool,
) -> CommandOutput {
    wait_until(what, || Some(command()).filter(&expected))
}

fn succeeds(registry: &Registry, ids: &[u64], arguments: &[&str]) -> CommandOutput {
    let what = arguments.join(" ");
    until(
        &what,
        || registry.run_at(ids, arguments),
        |done| done.code == Some(0),
    )
}

#[test]
fn diverged_replica_stops_and_logs_working_recovery_steps() {
    let mut registry = Harness::replicas(3).spawn(TRIMTAB);
    let endpoints = registry.endpoints();
    let _instances =
        [("v1", "127.0.0.1:9001"), ("v2", "127.0.0.1:9002")].map(|(group, address)| {
            let register = [
                "register",
                "catalog",
                group,
                address,
                "--check=none",
                "--ttl",
                "10m",
            ];
            let mut instance = start(&[&register[..], &["--endpoints", &endpoints]].concat());
            instance.line();
            instance.kill();
        });
    for id in 1..=3 {
        let has_both = |done: &CommandOutput| done.stdout.contains("v2");
        until(
            "v2",
            || registry.run_at(&[id], &["status", "catalog"]),
            has_both,
        );
    }
    let (data, copy) = (registry.data_dir(2), registry.data_dir(20));
    registry.kill(3);
    registry.kill(2);
    copy_directory(&data, &copy);
    registry.launch(2);
    for [v1, v2] in [["v1=90", "v2=10"], ["v1=70", "v2=30"], ["v1=30", "v2=70"]] {
        let shift = ["shift", "catalog", v1, v2, "--force", "--no-wait"];
        succeeds(&registry, &[1], &shift);
    }
    registry.kill(1);
    registry.kill(2);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&copy, &data).unwrap();
    registry.launch(2);
    registry.launch(3);
    for id in [2, 3] {
        assert!(registry.process(id).line().contains("ready"));
    }

    let (data, log) = (registry.data_dir(1), registry.data_dir(10));
    let (data, address) = (data.to_str().unwrap(), registry.address(1));
    let serve = ["serve", "--id", "1", "--listen", &address, "--data-dir"];
    let mut command = trimtab(&[&serve[..], &[data]].concat());
    command.stderr(fs::File::create(&log).unwrap());
    let mut old_leader = KillOnDrop(command.spawn().unwrap());
    let ended = wait_until("replica 1 to stop", || {
        let response = registry.run_at(&[1], &["resolve", "catalog", "--timeout", "200ms"]);
        assert_ne!(
            response.code,
            Some(0),
            "diverged replica served {}",
            response.stdout
        );
        old_leader.0.try_wait().unwrap()
    });
    let message = fs::read_to_string(&log).unwrap();
    assert_eq!(ended.code(), Some(1), "{message}");
    let step = |text| message.find(text).unwrap_or_else(|| panic!("{message}"));
    assert!(step("trimtab snapshot save") < step("trimtab cluster readmit"));

    let status = registry.run_at(&[2, 3], &["cluster", "status"]).stdout;
    let status = Vec::from_iter(status.split_whitespace()).join(" ");
    assert!(status.contains("may hold the only copy"), "{status}");

    // Restart the replica, as a process supervisor would.
    let again = run(&[&serve[..], &[data]].concat());
    assert!(again.stderr.contains("won't start"), "{}", again.stderr);

    let saved = format!("{data}.snap");
    let save = run(&["snapshot", "save", &saved, "--data-dir", data]);
    assert_eq!(save.code, Some(0), "{}", save.stderr);
    let (empty, others) = (format!("{data}.new"), registry.endpoints_for(&[2, 3]));
    let _replaced = start(&[&serve[..], &[&empty, "--join", &others]].concat());
    succeeds(&registry, &[2, 3], &["cluster", "readmit", "1"]);
}

struct KillOnDrop(std::process::Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn assert_rejected(endpoints: &str, reason: &str) {
    for command in [&["status"][..], &["rollback", "catalog"]] {
        let command = [command, &["--endpoints", endpoints]].concat();
        // Retry, because a replica on a busy machine may respond too late for the cluster ID check.
        let rejected = until(
            reason,
            || run(&command),
            |done| done.stderr.contains(reason),
        );
        assert_eq!(rejected.code, Some(1), "{}", rejected.stderr);
    }
}

#[test]
fn separate_restores_raise_alarm_and_commands_reject_mixed_endpoints() {
    let registry = start_registry();
    let file = registry.temp_path("backup.snap");
    registry.json(&["snapshot", "save", &file]);
    let mut registry = Harness::replicas(3).prepare(TRIMTAB);
    for id in [1, 2] {
        let (data, number) = (registry.data_dir(id), id.to_string());
        let restore = [
            "snapshot",
            "restore",
            &file,
            "--settle-time",
            "0s",
            "--id",
            &number,
        ];
        let place = [
            "--data-dir",
            data.to_str().unwrap(),
            "--advertise",
            &registry.address(id),
        ];
        assert_eq!(run(&[&restore[..], &place].concat()).code, Some(0));
        registry.launch(id);
    }
    let alarms = |id| registry.run_at(&[id], &["status", "--check", "--output", "json"]);
    for id in [1, 2] {
        let has_alarm = |done: &CommandOutput| done.stdout.contains("belong to different clusters");
        assert_eq!(until("the alarm", || alarms(id), has_alarm).code, Some(7));
    }
    assert_rejected(&registry.endpoints(), "belong to different clusters");

    registry.kill(2);
    succeeds(&registry, &[1, 2, 3], &["status", "--check"]);
}

#[test]
fn commands_reject_endpoints_with_cloned_data_directories() {
    let mut registry = start_registry();
    registry.kill(1);
    let copy = registry.temp_path("copy");
    copy_directory(&registry.data_dir(1), Path::new(&copy));
    registry.launch(1).line();
    let address = trimtab_tests::address::unused_address().to_string();
    let _clone: Process = start(&["serve", "--listen", &address, "--data-dir", &copy]);
    let endpoints = format!("{},{address}", registry.endpoints());
    assert_rejected(&endpoints, "copies of the same data directory");
}
