//! Compares the analysis with an independent implementation. `vectors.json` has its inputs,
//! evidence and decisions for seven simulated rollouts.

use serde_json::Value;
use trimtab_proto::latency::Latencies;
use trimtab_registry::rollout::Plan;
use trimtab_rollout::{Analysis, Failures, Sample, Step, Wait};

fn sample(json: &Value) -> Sample {
    let number = |value: &Value| value.as_u64().unwrap();
    let by_instance = json["failed_by_instance"].as_object().unwrap().iter();
    let latencies = json["latencies"].as_array().unwrap().iter();
    let latencies: Vec<u32> = latencies.map(|count| number(count) as u32).collect();
    Sample {
        calls: number(&json["calls"]),
        errors: Failures {
            count: number(&json["failed"]),
            by_instance: (by_instance.map(|(id, count)| (id.clone(), number(count)))).collect(),
            ..Failures::default()
        },
        instances: number(&json["instances"]) as u32,
        latencies: Latencies::from_counts(&latencies).unwrap(),
        in_flight_seconds: number(&json["in_flight"]) as f64,
        ..Sample::default()
    }
}

fn decision(analysis: &Analysis, step: &Step, intervals: u32, is_last: bool) -> &'static str {
    match analysis.waits(step, intervals).first() {
        _ if analysis.failure_evidence() >= Analysis::EVIDENCE_THRESHOLD => "rollback",
        _ if intervals < step.intervals => "wait: time",
        Some(Wait::Failures | Wait::ClientErrors) => "wait: failures",
        Some(Wait::Slower) => "wait: slower",
        Some(Wait::AboveMargin | Wait::TooFewCalls) => "wait: calls",
        None if is_last => "done",
        None => "next step",
    }
}

#[test]
fn evidence_and_decisions_agree_with_the_vectors() {
    let rollouts: Vec<Value> = serde_json::from_str(include_str!("../vectors.json")).unwrap();
    assert_eq!(rollouts.len(), 7);
    let plan = Plan::default();
    for rollout in rollouts {
        let mut analysis = Analysis::default();
        for control in rollout["before"].as_array().unwrap() {
            analysis.add_control(&sample(control));
        }
        analysis.begin_step();
        let (mut step, mut intervals) = (0, 0);
        for (index, interval) in rollout["intervals"].as_array().unwrap().iter().enumerate() {
            let place = format!("{}, interval {index}", rollout["name"]);
            analysis.add(&sample(&interval["canary"]), &sample(&interval["control"]));
            intervals += 1;
            let decided = decision(&analysis, &Step::of(&plan, step), intervals, step == 4);
            assert_eq!(decided, interval["decision"], "{place}");
            if decided == "next step" {
                analysis.begin_step();
                (step, intervals) = (step + 1, 0);
            }
            let expected = interval["evidence"].as_f64().unwrap();
            let error = (analysis.failure_evidence() / expected - 1.0).abs();
            assert!(error < 1e-9, "{place}: {error}");
        }
    }
}
