//! Tests that incident response commands are safe when they arrive late or name the wrong release.

use serde_json::{Value, json};
use trimtab_tests::address::unused_address;
use trimtab_tests::process::{CommandOutput, Process};
use trimtab_tests::registry::Registry;

use crate::process::start_registry;

/// A `catalog` service with one instance each in v1, v2 and v3. All traffic initially goes to v1.
struct Catalog {
    registry: Registry,
    instances: Vec<Process>,
}

impl Catalog {
    fn start() -> Catalog {
        let registry = start_registry();
        let register =
            |group| registry.register("catalog", group, group, &unused_address().to_string());
        let instances = ["v1", "v2", "v3"].map(register).into();
        Catalog {
            registry,
            instances,
        }
    }

    #[track_caller]
    fn expect(&self, code: i32, line: &str) -> CommandOutput {
        let done = self.registry.run(&Vec::from_iter(line.split(' ')));
        assert_eq!(
            done.code,
            Some(code),
            "{line}\n{}{}",
            done.stdout,
            done.stderr
        );
        done
    }

    /// Runs a command line with JSON output, and asserts its exit code and error reason.
    #[track_caller]
    fn expect_error(&self, code: i32, reason: &str, line: &str) -> CommandOutput {
        let done = self.expect(code, &format!("{line} --output=json"));
        done.assert_error(code, reason);
        done
    }

    fn status(&self) -> Value {
        self.registry.json(&["status", "catalog"])
    }

    fn weights(&self) -> Value {
        self.status()["route"]["weights"].take()
    }

    /// Wipes the registry's data and returns the service's status once it has recovered.
    fn lose_data(&mut self) -> Value {
        // Shut down gracefully, so that the replica sends the latest route to the instances.
        self.registry.stop(1);
        self.registry.lose_data(1);
        self.registry.launch(1);
        let is_back = |status: &Value| status["totals"]["ready"] == 3;
        self.registry.until(&["status", "catalog"], is_back)
    }

    fn ship(&self, group: &str) {
        self.expect(0, &format!("rollout start catalog {group}"));
        self.expect(0, "rollout promote catalog --all");
    }
}

fn has_alarm(status: &Value, kind: &str) -> bool {
    let mut alarms = status["alarms"].as_array().into_iter().flatten();
    alarms.any(|alarm| alarm["kind"] == kind)
}

#[test]
fn rollback_never_shifts_traffic_to_the_canary() {
    let catalog = Catalog::start();
    catalog.ship("v2");
    catalog.expect(0, "canary catalog v3 --share 10%");
    let rejected = catalog
        .expect_error(1, "rejected", "rollback catalog v2")
        .stderr;
    assert!(
        rejected.contains("`trimtab rollback catalog v3`"),
        "{rejected}"
    );
    catalog.expect_error(1, "rejected", "rollback catalog v2 --force");
    assert_eq!(catalog.weights(), json!({"v2": 9_000, "v3": 1_000}));
}

#[test]
fn rollout_of_older_release_can_be_aborted() {
    let catalog = Catalog::start();
    catalog.ship("v2");
    catalog.expect(0, "rollout start catalog v1 --redeploy");
    catalog.expect(0, "rollout abort catalog");
    assert_eq!(catalog.weights(), json!({"v2": 10_000}));
}

#[test]
fn rollback_to_suspect_instances_succeeds_with_a_warning() {
    let mut catalog = Catalog::start();
    catalog.expect(0, "canary catalog v2 --share 25%");
    catalog.instances[0].kill();
    let is_suspect = |status: &Value| status["groups"][0]["suspect"] == 1;
    catalog.registry.until(&["status", "catalog"], is_suspect);
    let warned = catalog.expect(0, "rollback catalog v2").stderr;
    assert!(warned.contains("0 of 1 instances"), "{warned}");
    assert!(warned.contains("v1 are suspect"), "{warned}");
}

#[test]
fn rejected_rollback_does_not_suggest_canary() {
    let mut catalog = Catalog::start();
    catalog.expect(0, "canary catalog v2 --share 25%");
    catalog.instances.remove(0).terminate();
    let rejected = catalog
        .expect_error(3, "not_ready", "rollback catalog v2")
        .stderr;
    assert!(!rejected.contains("v2"), "{rejected}");
}

#[test]
fn canary_raises_alarm_and_can_be_rolled_back_after_data_loss() {
    let mut catalog = Catalog::start();
    catalog.expect(0, "rollout start catalog v2 --steps 25%");
    let status = catalog.lose_data();
    assert_eq!(catalog.weights(), json!({"v1": 7_500, "v2": 2_500}));
    catalog.expect_error(1, "rejected", "rollback catalog v1");
    catalog.expect(0, "rollout start catalog v2 --dry-run");
    catalog.expect(0, "rollback catalog v2");
    assert_eq!(catalog.weights(), json!({"v1": 10_000}));
    assert!(has_alarm(&status, "route_unconfirmed"), "{status:#}");
    assert!(!has_alarm(&catalog.status(), "route_unconfirmed"));
}

#[test]
fn deploy_record_survives_data_loss() {
    let mut catalog = Catalog::start();
    catalog.expect(0, "switch catalog v2");
    catalog.expect(0, "shift catalog v1=90 v2=10");
    catalog.lose_data();
    catalog.expect_error(1, "rejected", "rollback catalog v1");
    catalog.expect(0, "rollback catalog v2");
}

#[test]
fn data_loss_does_not_make_a_reused_name_the_rollback_target() {
    let mut catalog = Catalog::start();
    catalog.expect(0, "switch catalog v2");
    catalog.expect(0, "teardown catalog v1 --force --wait");
    let address = unused_address().to_string();
    let _next_build = catalog.registry.register("catalog", "v1", "v1", &address);

    catalog.lose_data();
    catalog.expect_error(1, "rejected", "rollback catalog");
}

#[test]
fn rollout_of_stable_release_cannot_increase_canary_traffic() {
    let catalog = Catalog::start();
    catalog.expect(0, "canary catalog v2 --share 10%");
    catalog.expect_error(1, "rejected", "rollout start catalog v1");
    assert_eq!(catalog.weights(), json!({"v1": 9_000, "v2": 1_000}));
}

#[test]
fn rollback_to_empty_group_cannot_send_all_traffic_to_newer_release() {
    let mut catalog = Catalog::start();
    catalog.expect(0, "canary catalog v2 --share 50%");
    catalog.expect(0, "shift catalog v1=45 v2=45 v3=10");
    catalog.instances.remove(0).terminate();
    catalog.expect_error(1, "rejected", "rollback catalog v2");
}

#[test]
fn abort_after_completion_requires_group() {
    let catalog = Catalog::start();
    catalog.ship("v2");
    catalog.expect_error(1, "rejected", "rollout abort catalog");
    catalog.expect(0, "canary catalog v3 --share 10%");
    for abort in ["catalog", "catalog --force", "catalog v2", "catalog v3"] {
        catalog.expect_error(1, "rejected", &format!("rollout abort {abort}"));
    }
    assert_eq!(catalog.weights(), json!({"v2": 9_000, "v3": 1_000}));
    catalog.expect(0, "rollback catalog v3");
    catalog.expect_error(1, "rejected", "rollout abort catalog v2");

    catalog.ship("v3 --redeploy");
    catalog.expect(0, "rollout abort catalog v3");
    assert_eq!(catalog.weights(), json!({"v2": 10_000}));

    // Aborting is idempotent, but must not report success while a newer canary is receiving
    // traffic.
    catalog.expect(0, "rollout abort catalog");
    catalog.expect(0, "canary catalog v3 --share 10% --redeploy");
    catalog.expect_error(1, "rejected", "rollout abort catalog");
}

#[test]
fn late_command_for_a_replaced_release_changes_nothing() {
    let catalog = Catalog::start();
    catalog.expect(0, "rollout start catalog v2");
    catalog.expect(0, "rollout start catalog v3");
    // After rolling back v2, the leader applies the first step asynchronously.
    let before = json!({"v1": 9_900, "v3": 100});
    let has_started = |status: &Value| status["route"]["weights"] == before;
    catalog.registry.until(&["status", "catalog"], has_started);
    for verb in [
        "promote --all",
        "promote",
        "pause",
        "resume",
        "abort",
        "wait",
    ] {
        let rejected = catalog
            .expect_error(1, "rejected", &format!("rollout {verb} catalog v2"))
            .stderr;
        assert!(rejected.contains("is for v3, not v2"), "{rejected}");
    }
    assert_eq!(catalog.weights(), before);
    catalog.expect(0, "rollout promote catalog v3 --all");
    catalog.expect(0, "rollout wait catalog v3");
}

#[test]
fn release_stays_rolled_back_after_a_test_with_a_rule() {
    let catalog = Catalog::start();
    catalog.expect(0, "switch catalog v2");
    catalog.expect(0, "rollback catalog v2");
    let state = || catalog.status()["groups"][1]["state"].take();
    let rolled_back = state();
    catalog.expect(0, "rules catalog --header x-tester --to v2 --redeploy");
    catalog.expect_error(1, "rejected", "switch catalog v2");
    catalog.expect(0, "rules catalog --header x-tester --remove");
    assert_eq!(state(), rolled_back);
}

#[test]
fn retried_source_change_does_not_undo_later_change() {
    let catalog = Catalog::start();
    let allow = "source allow catalog east/shop --request-id first";
    catalog.expect(0, allow);
    catalog.expect(0, allow);
    catalog.expect_error(
        1,
        "rejected",
        "source deny catalog east/shop --request-id first",
    );
    catalog.expect(0, "source deny catalog east/shop");
    catalog.expect_error(1, "conflict", allow);
}
