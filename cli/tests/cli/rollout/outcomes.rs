//! Tests the three outcomes of waiting for a rollout: completed, rolled back and held.

use std::time::Duration;

use serde_json::{Value, json};
use trimtab_tests::eventually::wait_until;
use trimtab_tests::process::Signal;

use super::caller::{Caller, Faults};
use super::{HELD, ROLLED_BACK, Releases, TIMED_PLAN, assert_contains_in_order, only};

const CATALOG: &[&str] = &["catalog"];

#[test]
fn healthy_release_is_shipped_and_can_still_be_aborted() {
    let releases = Releases::new(CATALOG);
    let _caller = Caller::start(&releases, CATALOG, Faults::default());
    let start = "rollout start catalog v2 --steps 10%,50% --step-time 1s --bake 5s --wait";
    let shipped = releases.expect(0, start);
    let output = ["v2 at 10%", "v2 at 50%", "in effect on 1 of 1 callers"];
    assert_contains_in_order(&shipped.stderr, &output);
    let printed = ["catalog v2 completed", "Not checked:", "v2 has all traffic"];
    assert_contains_in_order(&shipped.stdout, &printed);
    let all = releases.expect(0, "rollout status catalog --all-signals");
    assert_contains_in_order(
        &all.stdout,
        &["[100%]", "error-rate pass failed requests 0.00%", "p95"],
    );
    assert_contains_in_order(&shipped.stdout, &["trimtab teardown catalog v1"]);
    assert_eq!(releases.weights("catalog"), only("v2"));

    // Rerunning the job reports the same outcome.
    assert_contains_in_order(&releases.expect(0, start).stderr, &["joined rollout"]);
    let aborted = releases.expect(0, "rollout abort catalog v2 --wait");
    assert_contains_in_order(&aborted.stderr, &["in effect on 1 of 1 callers"]);
    assert_eq!(releases.weights("catalog"), only("v1"));
    releases.expect(ROLLED_BACK, "rollout wait catalog");
}

#[test]
fn errors_in_one_service_roll_back_all_services() {
    let services = &["cart", "catalog"];
    let releases = Releases::new(services);
    let faults = Faults {
        failed_percent: 30,
        ..Faults::default()
    };
    let _caller = Caller::start(&releases, services, faults);
    let start = "rollout start catalog=v2 cart=v3 --steps 10%,50% --step-time 1s --wait";
    let ended = releases.expect(ROLLED_BACK, start);
    let printed = [
        "cart=v3 catalog=v2 rolled back",
        "has an error rate of 30.0%",
        "All traffic went back to cart v1, catalog v1",
        "trimtab teardown cart v3",
    ];
    assert_contains_in_order(&ended.stdout, &printed);
    assert_contains_in_order(&ended.stderr, &["in effect on"]);
    let status = releases.expect(0, "rollout status cart").stdout;
    assert_contains_in_order(&status, &["error-rate fail failed requests 30.00%"]);
    for service in services {
        assert_eq!(releases.weights(service), only("v1"));
    }
    assert_contains_in_order(&releases.expect(1, start).stderr, &["--redeploy"]);

    let waited = releases.expect(ROLLED_BACK, "rollout wait cart --output json");
    let response: Value = serde_json::from_str(&waited.stdout).unwrap();
    let rollout = &response["rollout"];
    assert_eq!(
        [&rollout["state"], &rollout["cause"]],
        ["rolled_back", "analysis"]
    );
    waited.assert_error(ROLLED_BACK, "rolled_back");
}

#[test]
fn slow_release_fails_analysis_and_suggests_threshold() {
    let releases = Releases::new(CATALOG);
    let faults = Faults {
        added_latency: Duration::from_millis(800),
        ..Faults::default()
    };
    let _caller = Caller::start(&releases, CATALOG, faults);
    let started = releases.expect(0, "rollout start catalog v2 --steps 50% --step-time 1s");
    assert_contains_in_order(&started.stdout, &["windows are shortened to 12 s"]);
    releases
        .registry
        .until(&["rollout", "status", "catalog"], |status| {
            status["rollout"]["targets"][0]["analysis"]["signals"][0]["verdict"] == "fail"
        });
    let printed = releases.expect(0, "rollout status catalog").stdout;
    let output = [
        "v2's mean latency is 820.0 ms",
        "--threshold",
        "latency fail mean 820 ms 20 ms 24 ms",
        "pass: error-rate",
    ];
    assert_contains_in_order(&printed, &output);
    assert!(!printed.contains("evidence"), "{printed}");
}

#[test]
fn signal_options_are_stored_in_the_plan() {
    let releases = Releases::new(CATALOG);
    let start = "rollout start catalog v2 --threshold latency=1.5x,error-rate=+2% \
                 --ignore response-size,success-rate:/shop.Cart/Get";
    releases.expect(0, start);

    let plan = &releases.rollout()["plan"];
    let threshold = |signal: &str| {
        let mut thresholds = plan["thresholds"].as_array().unwrap().iter();
        thresholds.find(|each| each["signal"] == signal).unwrap()
    };
    assert_eq!(threshold("latency")["limit"]["ratio"], 1.5);
    assert_eq!(threshold("error-rate")["limit"]["margin_percent"], 2.0);

    let ignored = json!([
        {"signal": "response-size", "scope": ""},
        {"signal": "success-rate", "scope": "/shop.Cart/Get"},
    ]);
    assert_eq!(plan["ignore"], ignored);
}

#[test]
fn alarm_on_control_or_only_release_does_not_recommend_rollback() {
    let releases = Releases::new(CATALOG);
    let faults = Faults {
        control_failed_percent: 50,
        ..Faults::default()
    };
    let _caller = Caller::start(&releases, CATALOG, faults);
    let alarm = |kind: &str| {
        let find = |status: &Value| {
            let mut alarms = status["alarms"].as_array()?.iter();
            alarms.find(|alarm| alarm["kind"] == kind).cloned()
        };
        let status = releases
            .registry
            .until(&["status", "catalog"], |status| find(status).is_some());
        find(&status).unwrap()
    };
    assert_eq!(alarm("high_error_rate")["action"], Value::Null);
    releases.expect(0, "rollout start catalog v2 --steps 50%");
    let promote = "trimtab rollout promote catalog v2 --all";
    wait_until("the advice to promote", || {
        let action = alarm("release_high_error_rate")["action"].clone();
        assert_ne!(action["kind"], "rollback");
        (action["command"] == promote).then_some(())
    });
    assert_eq!(alarm("high_error_rate")["severity"], "critical");

    let printed = releases.expect(0, "rollout status catalog").stdout;
    assert_contains_in_order(&printed, &["Rolling back may be unsafe"]);
    for command in ["rollback catalog", "rollout abort catalog"] {
        let warned = releases.expect(0, &format!("{command} --dry-run")).stderr;
        assert_contains_in_order(
            &warned,
            &["this could make things worse: catalog v1 has a non-success rate"],
        );
    }
}

#[test]
fn alarm_within_plan_threshold_does_not_recommend_rollback() {
    let releases = Releases::new(CATALOG);
    let faults = Faults {
        failed_percent: 4,
        ..Faults::default()
    };
    let _caller = Caller::start(&releases, CATALOG, faults);
    releases.expect(
        0,
        "rollout start catalog v2 --steps 50% --threshold error-rate=+10%",
    );
    let is_raised = |status: &Value| status["alarms"][0]["kind"] == "release_high_error_rate";
    let status = releases.registry.until(&["status", "catalog"], is_raised);
    let command = &status["alarms"][0]["action"]["command"];
    assert_eq!(command, "trimtab rollout status catalog");
}

#[test]
fn release_without_traffic_is_held_and_raises_alarm() {
    let releases = Releases::new(CATALOG);
    let start = "rollout start catalog v2 --steps 50% --step-time 1s --bake 1s --wait";
    let held = releases.expect(HELD, start);
    let printed = [
        "v2 held at 50%",
        "--restart --if-no-data continue",
        "trimtab rollback",
        "rollout promote catalog",
    ];
    assert_contains_in_order(&held.stdout, &printed);
    let status = releases.expect(0, "rollout status catalog").stdout;
    assert_contains_in_order(&status, &["traffic", "inconclusive"]);
    assert_eq!(releases.rollout()["cause"], "analysis");
    let half = json!({"v1": 5_000, "v2": 5_000});
    assert_eq!(releases.weights("catalog"), half);
    for status in ["status --check", "status catalog --check"] {
        let printed = ["rollout: v2 held at 50%", "trimtab rollout status catalog"];
        assert_contains_in_order(&releases.expect(7, status).stdout, &printed);
    }
}

#[test]
fn missing_ack_fails_wait_but_does_not_mask_rollback() {
    let releases = Releases::new(CATALOG);
    let faults = Faults {
        sends_no_acks: true,
        ..Faults::default()
    };
    let _caller = Caller::start(&releases, CATALOG, faults);
    releases.expect(0, "rollout start catalog v2");
    releases.expect(0, "rollout promote catalog --all");
    let wait = "rollout wait catalog --timeout 3s";
    releases.expect(4, wait);
    releases.expect(0, "rollout abort catalog v2");
    let ended = releases.expect(ROLLED_BACK, wait);
    assert_contains_in_order(&ended.stderr, &["not all callers confirmed"]);
}

#[test]
fn wait_fails_if_completed_release_was_replaced() {
    let releases = Releases::new(CATALOG);
    releases.expect(0, &format!("rollout start catalog v2 {TIMED_PLAN} --wait"));
    releases.expect(0, "switch catalog v3");
    releases.expect_error(1, "replaced", "rollout wait catalog");
}

#[test]
fn timeout_and_signal_stop_wait_but_not_rollout() {
    let releases = Releases::new(CATALOG);
    let job = releases.job("rollout start catalog v2 --wait", None);
    job.wait_for_stderr("v2 at 1%");
    job.process.signal(Signal::TERM);
    let output = [
        "interrupted; the rollout is still running",
        "rollout wait catalog",
    ];
    assert_contains_in_order(&job.expect(HELD).stderr, &output);
    let late = releases.expect(HELD, "rollout wait catalog --timeout 2s");
    assert_contains_in_order(&late.stderr, &["timed out after 2 s"]);
    assert_eq!(releases.rollout()["state"], "progressing");
}
