//! Tests that a rollback sticks, even if the deploy script reruns or the old release goes down.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use trimtab_tests::process::{Process, user_command};
use trimtab_tests::registry::Registry;

use crate::process::{TRIMTAB, start_registry};

fn registry() -> (Registry, Process, Process) {
    let registry = start_registry();
    let old = registry.register("catalog", "v1", "a", "127.0.0.1:9001");
    let new = registry.register("catalog", "v2", "b", "127.0.0.1:9002");
    (registry, old, new)
}

fn weights(registry: &Registry) -> Value {
    registry.json(&["resolve", "catalog"])["route"]["weights"].clone()
}

/// Returns the alarms for `catalog` as a JSON string.
fn alarms(registry: &Registry) -> String {
    registry.json(&["status", "catalog"])["alarms"].to_string()
}

/// Returns a command that runs the script in `docs/guides/rollouts.md` for `catalog`.
fn ship_script(endpoints: &str, new: &str, instances: &str) -> Command {
    let page = include_str!("../../../docs/guides/rollouts.md");
    let script = page.split("```sh\n").nth(1).unwrap();
    let script = script.split("```").next().unwrap();
    let bin_dir = Path::new(TRIMTAB).parent().unwrap().display();
    let path = format!("{bin_dir}:{}", std::env::var("PATH").unwrap());
    let mut ship = user_command("sh", &["-c", script, "ship", "catalog", new]);
    ship.arg(instances)
        .env("PATH", path)
        .env("TRIMTAB_ENDPOINTS", endpoints);
    ship
}

#[test]
fn deploy_script_stops_after_manual_rollback() {
    let (registry, _old, _new) = registry();
    let ship = |flags: &[&str]| {
        let mut ship = ship_script(&registry.endpoints(), "v2", "1");
        ship.args(["--steps=50%", "--step-time=1s", "--bake=1s"])
            .arg("--if-no-data=continue");
        ship.args(flags).output().unwrap()
    };

    // Use `--check` to simulate an operator intervening between steps.
    let stopped = ship(&["--check=trimtab rollback catalog v2 --actor ann --reason slow"]);
    assert_eq!(stopped.status.code(), Some(5));
    let again = ship(&[]);
    let output = String::from_utf8_lossy(&again.stderr);
    assert_eq!(again.status.code(), Some(1), "{output}");
    for part in ["reverted by a rollback by ann", "(slow)", "--redeploy"] {
        assert!(output.contains(part), "{output}");
    }
    let status = registry.json(&["status", "catalog"]);
    assert_eq!(status["groups"][1]["state"], "rolled_back");
    let forced = registry.run(&["switch", "catalog", "v2", "--force", "--output=json"]);
    forced.assert_error(1, "rejected");
    assert_eq!(weights(&registry), json!({"v1": 10_000}));

    let _fix = registry.register("catalog", "v3", "c", "127.0.0.1:9003");
    let stopped = ship(&["--redeploy", "--check=trimtab switch catalog v3"]);
    assert_eq!(stopped.status.code(), Some(5));
    assert_eq!(weights(&registry), json!({"v3": 10_000}));

    assert_eq!(
        ship(&["--redeploy", "--teardown-after=1s"]).status.code(),
        Some(0)
    );
    // The script is safe to rerun, even after the old release has been torn down.
    registry.until(&["rollout", "status", "catalog"], |status| {
        status["rollout"]["teardown_in_ms"].is_null()
    });
    assert_eq!(ship(&[]).status.code(), Some(0));
    assert_eq!(weights(&registry), json!({"v2": 10_000}));
}

#[test]
fn rolled_back_release_is_never_used_as_fallback_or_recommended() {
    let (registry, old, _new) = registry();
    registry.json(&["canary", "catalog", "v2"]);
    registry.json(&["rollback", "catalog"]);
    assert_eq!(old.terminate(), Some(0));
    let alarms = alarms(&registry);
    assert!(alarms.contains(r#""kind":"service_down""#), "{alarms}");
    assert!(!alarms.contains("trimtab switch"), "{alarms}");
    registry
        .run(&["reroute", "--output=json"])
        .assert_error(1, "rejected");
    assert_eq!(weights(&registry), json!({"v1": 10_000}));
}

#[test]
fn policy_can_forbid_the_fallback_to_a_standby_group() {
    let (registry, _old, new) = registry();
    registry.json(&["switch", "catalog", "v2"]);
    assert_eq!(new.terminate(), Some(0));
    assert!(alarms(&registry).contains("all catalog traffic is going to v1"));
    registry.json(&["policy", "catalog", "--fallback", "none"]);
    assert!(alarms(&registry).contains(r#""kind":"service_down""#));
}

#[test]
fn rollback_preserves_unrelated_canary() {
    let (registry, _old, _new) = registry();
    let _other = registry.register("catalog", "v3", "c", "127.0.0.1:9003");
    registry.json(&["canary", "catalog", "v2", "--share", "10"]);
    registry.json(&["shift", "catalog", "v1=81", "v2=9", "v3=10"]);
    let earlier = registry.run(&["rollback", "catalog", "v2"]).stderr;
    assert!(
        earlier.contains("To move traffic off v2: `trimtab shift"),
        "{earlier}"
    );

    registry.json(&["rollback", "catalog", "v3"]);
    assert_eq!(weights(&registry), json!({"v1": 9_000, "v2": 1_000}));
}
