//! Tests which processes an operator's drain applies to, and what those processes log.

use std::fs::{self, File};

use serde_json::json;
use tokio::runtime::Runtime;
use trimtab_client::Client;
use trimtab_registry::command::SERVICES_PER_CHANGE_MAX;
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::process::Process;
use trimtab_tests::registry::Registry;

use crate::changes::Laggard;
use crate::process::{SHORT_TIMEOUT, TRIMTAB, start_registry, trimtab};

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
    registry.json(&["drain", "catalog", "a", "--force"]);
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
    registry.json(&["drain", "catalog", "a", "--force"]);
    wait_for_line(&log, DRAINED);
    registry.json(&["undrain", "catalog", "a"]);
    wait_for_line(&log, UNDRAINED);
    registry.json(&["drain", "catalog", "a", "--force"]);
    assert_eq!(first.terminate(), Some(0));

    // `trimtab run` prints the client crate's logs. Any server will do as the supervised process.
    let (address, data) = (unused_address(), registry.temp_path("program"));
    let run = format!(
        "run --service catalog --group v1 --id a --address {address} -- \
         {TRIMTAB} serve --listen {address} --data-dir {data} --until-stdin-closes"
    );
    let second = start(&registry, &run.split(' ').collect::<Vec<_>>(), &log);
    wait_for_line(&log, DRAINED);
    wait_for_line(&log, "trimtab status catalog");
    let status = registry.run(&["status", "catalog"]).stdout;
    assert!(status.contains("trimtab undrain catalog a"), "{status}");
    registry.json(&["undrain", "catalog", "a"]);
    wait_for_line(&log, UNDRAINED);
    second.terminate();
}

#[test]
fn host_and_zone_drains_appear_in_status_alarms_and_history() {
    let registry = start_registry();
    let register = |service: &str, host: &str, port: u16, zone: &str| {
        let address = format!("{host}:{port}");
        let arguments = [
            "register",
            service,
            "v1",
            &address,
            "--check=none",
            "--zone",
            zone,
        ];
        let instance = registry.start_command(&arguments);
        instance.line();
        instance
    };
    let _instances = [
        register("cart", "127.0.0.1", 9041, "a"),
        register("cart", "127.0.0.2", 9041, "b"),
        register("mail", "127.0.0.1", 9042, "a"),
        register("mail", "127.0.0.2", 9042, "b"),
    ];

    let preview = registry.run(&["drain", "--host", "127.0.0.1", "--dry-run"]);
    assert!(
        preview.stdout.contains("127.0.0.1:9042"),
        "{}",
        preview.stdout
    );
    assert!(
        preview.stderr.contains("cart v1 is left with 50%"),
        "{}",
        preview.stderr
    );
    assert_eq!(registry.json(&["status"])["drains"], json!([]));

    registry.json(&["drain", "--host", "127.0.0.1", "--reason", "bad RAM"]);
    for status in [&["status"][..], &["status", "mail"]] {
        let text = registry.run(status).stdout;
        assert!(text.contains("trimtab undrain --host 127.0.0.1"), "{text}");
    }

    let outage = registry.run(&["drain", "--zone", "b", "--output=json"]);
    outage.assert_error(1, "rejected");
    registry.json(&["drain", "--zone", "b", "--force"]);
    let alarm = &registry.json(&["status", "cart"])["alarms"][0];
    assert_eq!(
        alarm["action"]["command"],
        "trimtab undrain --host 127.0.0.1"
    );
    assert!(
        alarm["details"].to_string().contains("drained zone b"),
        "{alarm}"
    );

    registry.json(&["drain", "--zone", "b", "--for", "1s"]);
    registry.until(&["status"], |status| status["drains"][1].is_null());

    let history = registry.json(&["history", "--since", "1h"]);
    let changes = history.as_array().unwrap().iter();
    let summaries: Vec<_> = changes
        .map(|change| {
            change["subject"]
                .as_str()
                .or(change["service"].as_str())
                .unwrap()
        })
        .collect();
    let expected = [
        "undrain zone b",
        "drain zone b for 1s",
        "drain zone b",
        "drain host 127.0.0.1",
        "mail",
        "cart",
    ];
    assert_eq!(summaries, expected);
    assert_eq!(registry.json(&["history", "cart"])[0]["subject"], "zone b");
    registry.until(&["history", "--since", "1s"], |changes| {
        *changes == json!([])
    });
}

#[test]
fn drain_of_many_services_is_only_confirmed_once_all_callers_ack() {
    let registry = start_registry();
    let services: Vec<String> = (0..=SERVICES_PER_CHANGE_MAX)
        .map(|index| format!("service-{index:03}"))
        .collect();
    let _instances: Vec<Process> = services
        .iter()
        .map(|service| registry.register(service, "v1", "a", "127.0.0.1:9041"))
        .collect();

    // The command waits for the first and last services in separate requests.
    let (first, last) = (&services[0], &services[SERVICES_PER_CHANGE_MAX]);
    let runtime = Runtime::new().unwrap();
    let _caller = runtime.block_on(async {
        let client = Client::new(&registry.endpoints()).unwrap();
        client.service(first).connect().await.unwrap()
    });
    let laggard = Laggard::watch(&registry.endpoints(), last);
    for service in [first, last] {
        registry.until(&["status", service], |status| status["callers"] == 1);
    }

    let drain = ["drain", "--host", "127.0.0.1", "--force", "--wait"];
    let drained = registry.run(&[&drain[..], &["--timeout", SHORT_TIMEOUT]].concat());
    assert_eq!(drained.code, Some(4), "{}", drained.stderr);
    let output = drained.stdout + &drained.stderr;
    assert!(output.contains("1 of 2 callers"), "{output}");
    assert!(!output.contains("1 of 1 callers"), "{output}");

    drop(laggard);
    let undrained = registry.run(&["undrain", "--host", "127.0.0.1", "--wait"]);
    assert_eq!(undrained.code, Some(0), "{}", undrained.stderr);
    let output = undrained.stdout + &undrained.stderr;
    assert_eq!(output.matches("in effect").count(), 1, "{output}");
}
