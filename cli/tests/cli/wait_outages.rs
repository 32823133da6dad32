//! Tests what commands report if the registry goes down while they wait.

use std::fs::File;
use std::io::Read;

use rustix::fs::{Mode, OFlags};
use rustix::process::Signal;
use rustix::pty::{self, OpenptFlags};
use serde_json::Value;
use trimtab_tests::process::CommandOutput;
use trimtab_tests::registry::Registry;

use crate::changes::{Laggard, registry};
use crate::process::trimtab;

/// Runs a command until it times out, killing the registry as soon as the command shows `count`.
///
/// Commands only show their progress on a terminal, so stderr is a pseudoterminal.
fn run_into_outage(registry: &Registry, arguments: &[&str], count: &str) -> CommandOutput {
    let screen = pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    pty::grantpt(&screen).unwrap();
    pty::unlockpt(&screen).unwrap();
    let name = pty::ptsname(&screen, []).unwrap();
    let flags = OFlags::WRONLY | OFlags::NOCTTY | OFlags::CLOEXEC;
    let terminal = rustix::fs::open(name, flags, Mode::empty()).unwrap();

    let mut child = trimtab(arguments)
        .args([
            "--timeout=12s",
            "--color=never",
            "--endpoints",
            &registry.endpoints(),
        ])
        .stderr(terminal)
        .spawn()
        .unwrap();

    // Reading fails once the command has exited.
    let mut screen = File::from(screen);
    let mut buffer = [0; 1_024];
    let mut stderr = String::new();
    while let Ok(length @ 1..) = screen.read(&mut buffer) {
        let was_shown = stderr.contains(count);
        stderr += &String::from_utf8_lossy(&buffer[..length]);
        if !was_shown && stderr.contains(count) {
            registry.process(1).signal(Signal::KILL);
        }
    }

    CommandOutput {
        code: child.wait().unwrap().code(),
        stdout: String::new(),
        stderr,
    }
}

#[track_caller]
fn assert_last_known(done: &CommandOutput, count: &str) {
    let expected = format!("the registry is unavailable; the last known count was {count} (");
    let words: Vec<_> = done.stderr.split_whitespace().collect();
    assert!(words.join(" ").contains(&expected), "{}", done.stderr);
}

#[test]
fn ack_count_is_reported_as_last_known() {
    let (registry, _registered) = registry();
    let _laggard = Laggard::watch(&registry.endpoints(), "catalog");
    registry.until(&["status", "catalog"], |status| status["callers"] == 1);

    let switch = ["switch", "catalog", "v42", "--wait", "--output=json"];
    let done = run_into_outage(&registry, &switch, "0 of 1 callers");
    assert_eq!(done.code, Some(4), "{}", done.stderr);
    assert_last_known(&done, "0 of 1 callers");
    let json = done.stderr.find('{').unwrap();
    let error: Value = serde_json::from_str(done.stderr[json..].lines().last().unwrap()).unwrap();
    assert_eq!(error["acks"]["possibly_stale"], true);
}

#[test]
fn ready_count_is_reported_as_last_known() {
    let (registry, _registered) = registry();

    let done = run_into_outage(
        &registry,
        &["wait", "catalog", "v42", "--ready=2"],
        "1 ready",
    );
    assert_eq!(done.code, Some(3), "{}", done.stderr);
    assert_last_known(&done, "1 ready");
}

#[test]
fn teardown_count_is_reported_as_last_known() {
    let (registry, registered) = registry();
    registry.json(&["switch", "catalog", "v42"]);
    // A frozen instance can't deregister.
    registered[0].signal(Signal::STOP);

    let teardown = ["teardown", "catalog", "v41", "--force", "--wait"];
    let done = run_into_outage(&registry, &teardown, "still registered");
    assert_eq!(done.code, Some(4), "{}", done.stderr);
    assert_last_known(&done, "1 instance still registered");
}
