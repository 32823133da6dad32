//! Compares the sequential test with an independent implementation. `vectors.json` has its inputs,
//! evidence and steps for seven simulated rollouts.

use serde_json::Value;
use trimtab_load::rate::Rate;
use trimtab_rollout::{FailureTest, Faults};

fn faults(json: &Value) -> Faults {
    let number = |value: &Value| value.as_u64().unwrap();
    let by_instance = json["failed_by_instance"].as_object().unwrap().iter();
    Faults {
        rate: Rate {
            calls: number(&json["calls"]),
            faults: number(&json["failed"]),
        },
        by_instance: by_instance
            .map(|(id, count)| (id.parse().unwrap(), number(count), 0))
            .collect(),
        instances: number(&json["instances"]) as usize,
    }
}

#[test]
fn evidence_agrees_with_the_vectors() {
    let rollouts: Vec<Value> = serde_json::from_str(include_str!("../vectors.json")).unwrap();
    assert_eq!(rollouts.len(), 7);
    for rollout in rollouts {
        let mut test = FailureTest::default();
        for control in rollout["before"].as_array().unwrap() {
            test.add(&Faults::default(), &faults(control));
        }
        test.begin_step();
        for (index, interval) in rollout["intervals"].as_array().unwrap().iter().enumerate() {
            let place = format!("{}, interval {index}", rollout["name"]);
            test.add(&faults(&interval["canary"]), &faults(&interval["control"]));
            if interval["decision"] == "next step" {
                test.begin_step();
            }
            let error = (test.evidence() / interval["evidence"].as_f64().unwrap() - 1.0).abs();
            assert!(error < 1e-9, "{place}: {error}");
        }
    }
}
