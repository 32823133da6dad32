//! Tests that a rollout and its deploy job survive replica failures.

use serde_json::Value;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::harness::Harness;

use super::{Job, assert_contains_in_order, split_args};
use crate::process::{TRIMTAB, start};

/// A check that passes once a file named after the current share exists, or fails after two
/// minutes.
const GATE: &str = "for _ in $(seq 1200); do \
                    [ -e $TRIMTAB_ROLLOUT_SHARE ] && exit; sleep 0.1; done; exit 1";

#[test]
fn each_step_runs_once_despite_leader_and_cluster_crashes() {
    let mut registry = Harness::replicas(3).spawn(TRIMTAB);
    let endpoints = registry.endpoints();
    let _instances = ["v1 127.0.0.1:9001", "v2 127.0.0.1:9002"].map(|instance| {
        let register = format!("register catalog {instance} --check=none --endpoints {endpoints}");
        let instance = start(&split_args(&register));
        instance.line();
        instance
    });
    let plan = "--steps 5%,10%,50% --step-time 1s --bake 2s --if-no-data continue";
    let rollout = format!("rollout start catalog v2 {plan}");
    let job = Job::start(&endpoints, &rollout, Some(GATE));

    job.wait_for_stderr("v2 at 5%");
    registry.launch(registry.leader());
    job.touch("5%");

    // Let this check finish during the outage, so that the job has to retry reporting its result.
    job.wait_for_stderr("running the check at 10%");
    let earlier_stderr = job.stderr().matches("; still waiting.").count();
    for id in 1..=3 {
        registry.kill(id);
    }
    job.touch("10%");
    job.touch("50%");
    registry.launch(1);
    wait_until("a warning about the quorum", || {
        (job.stderr().matches("; still waiting.").count() > earlier_stderr).then_some(())
    });
    registry.launch(2);
    registry.launch(3);

    let shipped = job.expect(0);
    let checks = ["at 5% passed", "at 10% passed", "at 50% passed"];
    assert_contains_in_order(&shipped.stderr, &checks);
    let history = registry.run(&split_args("history catalog --output json"));
    let history = history.json();
    let changes = history.as_array().unwrap().iter().rev();
    let moves = changes.filter(|change| !change["before"].is_null());
    let shares: Vec<&Value> = moves.map(|step| &step["after"]["weights"]["v2"]).collect();
    assert_eq!(shares, [500, 1_000, 5_000, 10_000]);
}
