//! Tests for `--check`, which runs a command to approve each rollout step.

use trimtab_tests::eventually::wait_until;
use trimtab_tests::process::Signal;

use super::{HELD, ROLLED_BACK, Releases, TIMED_PLAN, assert_contains_in_order, only};

/// A check that hangs for a minute, or until it receives SIGTERM.
const HANGING_CHECK: &str = "trap 'touch stopped; exit 1' TERM; echo trap-set; sleep 60 & wait";

fn start() -> String {
    format!("rollout start catalog v2 {TIMED_PLAN}")
}

#[test]
fn check_runs_after_each_step_and_its_output_stays_out_of_the_json() {
    let releases = Releases::new(&["catalog"]);
    let check = "echo $TRIMTAB_ROLLOUT_ID $TRIMTAB_ROLLOUT_SERVICES $TRIMTAB_ROLLOUT_CANARIES \
                 $TRIMTAB_ROLLOUT_SHARE";
    let job = releases.job(&(start() + " --output json"), Some(check));
    let shipped = job.expect(0);
    let rollout = &shipped.json()["rollout"];
    assert_eq!(rollout["state"], "completed");
    let id = &rollout["id"];
    let checks = format!("{id} catalog v2 10% {id} catalog v2 50%");
    let (events, output): (Vec<&str>, Vec<&str>) = shipped
        .stderr
        .lines()
        .partition(|line| line.starts_with('{'));
    assert_contains_in_order(&output.join("\n"), &[&checks]);
    assert_contains_in_order(&events.join("\n"), &[r#"{"progress":"#, "at 10%"]);
}

#[test]
fn failed_check_rolls_back() {
    let releases = Releases::new(&["catalog"]);
    let job = releases.job(
        &start(),
        Some("[ $TRIMTAB_ROLLOUT_SHARE = 10% ] || { echo too few orders >&2; exit 3; }"),
    );
    let printed = ["rolled back", "the check at 50% failed with exit status: 3"];
    let done = job.expect(ROLLED_BACK);
    assert_contains_in_order(&done.stdout, &printed);
    assert_contains_in_order(&done.stderr, &["too few orders"]);
    assert_eq!(releases.weights("catalog"), only("v1"));
}

#[test]
fn rollback_stops_the_check_and_ends_the_wait() {
    let releases = Releases::new(&["catalog"]);
    let mut job = releases.job(&start(), Some(HANGING_CHECK));
    job.wait_for_stderr("trap-set");
    releases.expect(0, "rollback catalog");
    assert_eq!(job.process.wait().code(), Some(ROLLED_BACK));
    wait_until("the check to stop", || {
        job.directory.path().join("stopped").exists().then_some(())
    });
}

#[test]
fn new_job_takes_over_check_from_exited_job() {
    let releases = Releases::new(&["catalog"]);
    let job = releases.job(&start(), Some(HANGING_CHECK));
    job.wait_for_stderr("trap-set");
    let watcher = releases.job("rollout wait catalog", None);
    watcher.wait_for_stderr("paused at 10%");
    job.process.signal(Signal::TERM);
    assert_contains_in_order(
        &job.expect(HELD).stderr,
        &["rollout wait catalog v2 --check"],
    );
    assert_eq!(releases.rollout()["cause"], "check");

    releases.expect(0, "rollout wait catalog --check true");
    watcher.expect(0);
}

#[test]
fn check_is_rejected_for_a_rollout_without_checks() {
    let releases = Releases::new(&["catalog"]);
    releases.expect(0, "rollout start catalog v2");
    for command in ["start catalog v2", "wait catalog"] {
        let rejected = releases.expect(1, &format!("rollout {command} --check true"));
        assert_contains_in_order(&rejected.stderr, &["started without --check"]);
    }
}

#[test]
fn check_can_request_retry_and_read_step_variables() {
    let releases = Releases::new(&["catalog"]);
    let check = "[ $TRIMTAB_ROLLOUT_STEP_SECONDS -ge 4 ] || exit 75; \
                 echo against $TRIMTAB_ROLLOUT_CONTROLS; \
                 age=$(($(date +%s) - TRIMTAB_ROLLOUT_STEP_START)); [ $age -ge 4 ] && [ $age -lt 100 ]";
    let done = releases.job(&start(), Some(check)).expect(0);
    assert!(done.stderr.contains("against v1\n"), "{}", done.stderr);
}

#[test]
fn inconclusive_check_pauses_and_abandoned_check_raises_alarm() {
    let releases = Releases::new(&["catalog"]);
    let start = start() + " --check-timeout 3s";
    for (check, reason) in [
        ("./missing", "could not be started"),
        ("sleep 60", "timed out after 3 s"),
    ] {
        let paused = releases.job(&start, Some(check)).expect(HELD);
        assert_contains_in_order(&paused.stdout, &["paused at 10%", reason]);
        releases.expect(0, "rollout resume catalog");
    }
    releases.registry.until(&["status", "catalog"], |status| {
        status["alarms"][0]["kind"] == "check_overdue"
    });
}

#[test]
fn unknown_signal_error_lists_valid_signals() {
    let rejected = Releases::new(&["catalog"]).expect(2, "rollout start catalog v2 --ignore speed");
    assert_contains_in_order(
        &rejected.stderr,
        &["error-rate, success-rate, responses", "speed"],
    );
}
