//! Tests which processes an operator's drain applies to, and what those processes log.

use std::fs::{self, File};

use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::process::Process;
use trimtab_tests::registry::Registry;

use crate::process::{TRIMTAB, start_registry, trimtab};

const DRAINED: &str = "an operator has drained";
const UNDRAINED: &str = "no longer drained";

/// Starts a command with stderr redirected to the file `log`.
fn start(registry: &Registry, arguments: &[&str], log: &str) -> Process {
    let mut command = trimtab(arguments);
    command.env("TRIMTAB_ENDPOINTS", registry.endpoints());
    command.env_remove("TRIMTAB_LOG");
    command.stderr(File::create(log).unwrap());
    Process::start_with_lines_and_stderr(arguments[0], command)
}

fn wait_for_line(log: &str, text: &str) {
    wait_until(text, || {
        let logged = fs::read_to_string(log).unwrap();
        logged.contains(text).then_some(())
    });
}

#[test]
fn drain_ends_when_its_id_registers_in_another_group() {
    let registry = start_registry();
    let old = registry.register("catalog", "v1", "a", "127.0.0.1:9041");
    registry.json(&["instance", "drain", "catalog", "a", "--force"]);
    assert_eq!(old.terminate(), Some(0));
    let _new = registry.register("catalog", "v2", "a", "127.0.0.1:9041");
    let resolved = registry.json(&["resolve", "catalog"]);
    assert_eq!(resolved["instances"][0]["status"], "ready");
    let status = registry.run(&["status", "catalog"]).stdout;
    assert!(!status.contains("undrain"), "{status}");
    let history = registry.run(&["history", "catalog"]).stdout;
    assert!(history.contains("registered in group v2"), "{history}");
}

#[test]
fn drained_process_logs_drain_even_after_restart() {
    let registry = start_registry();
    let log = registry.temp_path("instance.log");
    let register = [
        "register",
        "catalog",
        "v1",
        "127.0.0.1:9041",
        "--check=none",
        "--id",
        "a",
    ];
    let first = start(&registry, &register, &log);
    first.line();
    registry.json(&["instance", "drain", "catalog", "a", "--force"]);
    wait_for_line(&log, DRAINED);
    registry.json(&["instance", "undrain", "catalog", "a"]);
    wait_for_line(&log, UNDRAINED);
    registry.json(&["instance", "drain", "catalog", "a", "--force"]);
    assert_eq!(first.terminate(), Some(0));

    // `trimtab run` prints the client crate's logs. Any server will do as the supervised process.
    let (address, data) = (unused_address(), registry.temp_path("program"));
    let run = format!(
        "run --service catalog --group v1 --id a --address {address} -- \
         {TRIMTAB} serve --listen {address} --data-dir {data} --until-stdin-closes"
    );
    let second = start(&registry, &run.split(' ').collect::<Vec<_>>(), &log);
    wait_for_line(&log, DRAINED);
    wait_for_line(&log, "trimtab instance undrain catalog a");
    registry.json(&["instance", "undrain", "catalog", "a"]);
    wait_for_line(&log, UNDRAINED);
    second.terminate();
}
