//! `trimtab bake` tells its answers apart by exit codes, and never moves calls.

use serde_json::json;
use trimtab_tests::eventually::wait_until;

use super::caller::{Caller, Faults};
use super::{CHANGED, CONTROL_WORSE, INCONCLUSIVE, Releases, WORSE, assert_says, only};

const CATALOG: &[&str] = &["catalog"];

/// Bakes v2 at 20%, expects the exit code, and returns stdout.
#[track_caller]
fn bake_with(faults: Faults, code: i32) -> String {
    let releases = Releases::of(CATALOG);
    let _caller = Caller::start(&releases, CATALOG, faults);
    releases.expect(0, "canary catalog v2 --share 20% --wait");

    let done = releases.expect(code, "bake catalog v2 --for 6s");
    assert_eq!(
        releases.weights("catalog"),
        json!({"v1": 8_000, "v2": 2_000})
    );
    done.stdout
}

#[test]
fn healthy_release_passes() {
    let shown = bake_with(Faults::default(), 0);
    assert_says(&shown, &["catalog: v2 PASSED", "passes: failures"]);
}

#[test]
fn failing_release_is_worse() {
    let faults = Faults {
        failed_percent: 30,
        ..Faults::default()
    };
    let said = ["failures WORSE", "trimtab rollback catalog v2"];
    assert_says(&bake_with(faults, WORSE), &said);
}

#[test]
fn failing_old_release_has_its_own_exit_code() {
    let faults = Faults {
        control_failed_percent: 30,
        ..Faults::default()
    };
    let shown = bake_with(faults, CONTROL_WORSE);
    assert_says(&shown, &["A rollback may do harm"]);
    assert!(!shown.contains("trimtab rollback"), "{shown}");
}

#[test]
fn rollback_to_a_failing_release_warns() {
    let releases = Releases::of(CATALOG);
    releases.expect(0, "canary catalog v2 --share 20%");
    let faults = Faults {
        control_failed_percent: 30,
        ..Faults::default()
    };
    let _caller = Caller::start(&releases, CATALOG, faults);

    wait_until("the warning", || {
        let planned = releases.expect(0, "rollback catalog v2 --dry-run");
        planned
            .stderr
            .contains("this may do harm, because v1 fails")
            .then_some(())
    });
}

#[test]
fn failed_bake_keeps_the_way_back_without_an_alarm() {
    let releases = Releases::of(CATALOG);
    releases.expect(0, "canary catalog v2 --share 20%");
    let faults = Faults {
        failed_percent: 1,
        ..Faults::default()
    };
    let _caller = Caller::start(&releases, CATALOG, faults);
    releases.expect(WORSE, "bake catalog v2 --for 30s");

    releases.expect(0, "switch catalog v2 --force");
    let refused = releases.expect(5, "teardown catalog v1 --dry-run");
    assert_says(&refused.stderr, &["its last bake has failed"]);
}

#[test]
fn release_without_calls_does_not_pass() {
    let releases = Releases::of(CATALOG);
    let refused = releases.expect(5, "bake catalog v2 --for 1s");
    assert_says(&refused.stderr, &["trimtab canary catalog v2"]);

    releases.expect(0, "canary catalog v2");
    releases.expect(INCONCLUSIVE, "bake catalog v2 --for 1s");
    releases.expect(0, "bake catalog v2 --for 1s --if-no-data continue");
}

#[test]
fn release_with_all_calls_is_not_its_own_baseline() {
    let releases = Releases::of(CATALOG);
    releases.expect(0, "switch catalog v2");
    let _caller = Caller::start(&releases, CATALOG, Faults::default());

    let done = releases.expect(INCONCLUSIVE, "bake catalog v2 --for 6s");
    assert_says(&done.stdout, &["only the whole service can be judged"]);
}

#[test]
fn change_of_the_weights_is_not_blocked_and_ends_the_bake() {
    let releases = Releases::of(CATALOG);
    for change in ["canary catalog v2 --share 30%", "rollback catalog v2"] {
        releases.expect(0, "canary catalog v2 --share 20%");
        let job = releases.job("bake catalog v2 --for 10m", None);
        job.until_said("v2 bakes at 20%");

        releases.expect(0, change);
        job.expect(CHANGED);
    }
    assert_eq!(releases.weights("catalog"), only("v1"));
}
