//! Checks the sequential test against an independent implementation.
//!
//! `tests/vectors.json` contains the inputs, steps and expected evidence for seven simulated
//! rollouts.

use serde_json::Value;

use super::*;

/// Adds an interval, with each side given as a `[faults, requests]` pair.
fn record(test: &mut SequentialTest, canary: &Value, control: &Value) {
    let tally = |pair: &Value| {
        let [faults, requests] = [0, 1].map(|index| pair[index].as_f64().unwrap_or(0.0));
        Tally::new(faults, requests)
    };
    let (canary, control) = (tally(canary), tally(control));
    let requests = Sides::new(canary.requests, control.requests);
    test.record(
        Threshold::new(1.5, 0.001),
        &canary.into(),
        control,
        Some(requests),
    );
}

#[test]
fn evidence_agrees_with_the_vectors() {
    let text = include_str!("../../../tests/vectors.json");
    let rollouts: Vec<Value> = serde_json::from_str(text).unwrap();
    assert_eq!(rollouts.len(), 7);
    for rollout in rollouts {
        let mut test = SequentialTest::default();
        for control in rollout["before"].as_array().unwrap() {
            record(&mut test, &Value::Null, control);
        }
        test.start_step();
        for (index, interval) in rollout["intervals"].as_array().unwrap().iter().enumerate() {
            record(&mut test, &interval["canary"], &interval["control"]);
            if interval["begins_step"] == true {
                test.start_step();
            }
            let error = (test.evidence() / interval["evidence"].as_f64().unwrap() - 1.0).abs();
            assert!(error < 1e-9, "{}, {index}: {error}", rollout["name"]);
        }
    }
}
