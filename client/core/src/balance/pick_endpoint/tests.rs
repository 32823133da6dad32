//! Tests for how retries move between groups.

use std::collections::BTreeMap;
use std::time::Instant;

use proptest::prelude::*;

use super::*;
use crate::balance::test_support::{FakeConnection, endpoint_set, rng};
use crate::view::{Group, GroupState, Instance, InstanceStatus, View};

type TestPicker = Picker<Arc<Endpoint<FakeConnection>>>;

const NAMES: [&str; 4] = ["v1", "v2", "v3", "v4"];

/// Builds a picker from `(weight, instance count)` pairs, with every instance connected.
fn picker(groups: &[(u32, usize)]) -> TestPicker {
    let now = Instant::now();
    let instance = |group: &str, number: usize| Instance {
        id: format!("{group}-{number}").into(),
        address: format!("127.0.0.1:{number}").into(),
        zone: "".into(),
        capacity: 100,
        metadata: Arc::default(),
        status: InstanceStatus::Ready,
        tls_identity: None,
    };
    let groups = groups.iter().zip(NAMES);
    let groups = groups.map(|((weight, instances), name)| Group {
        name: name.into(),
        state: GroupState::Standby,
        weight: *weight,
        instances: (0..*instances)
            .map(|number| instance(name, number))
            .collect(),
    });
    let view = View {
        revision: 1,
        groups: groups.collect(),
        policy: Default::default(),
        ..View::default()
    };
    let mut endpoint_set = endpoint_set("", now);
    endpoint_set.apply_view(Arc::new(view), Some(1), now, FakeConnection::connected);
    endpoint_set.picker(now, &mut rng())
}

/// Simulates a request that keeps failing, and returns the group used for each attempt.
fn attempt_groups(picker: &TestPicker, attempts: usize) -> Vec<Arc<str>> {
    let (mut choice, mut tried) = (None, Vec::new());
    let (mut rng, now, affinity) = (rng(), Instant::now(), Affinity::default());
    let attempts = (1..=attempts).map(|number| {
        let picked = pick(picker, &mut choice, &tried, &affinity, now, &mut rng);
        let endpoint = Arc::clone(picked.unwrap().0);
        let group = Arc::clone(&endpoint.group);
        choice = Some(GroupChoice::Retry {
            group: Arc::clone(&group),
            failed_twice: number >= 2,
        });
        tried.push(endpoint);
        group
    });
    attempts.collect()
}

/// Simulates requests that fail three times, and counts how many took each path through the groups.
fn paths(picker: &TestPicker, requests: usize) -> BTreeMap<String, usize> {
    let mut paths = BTreeMap::new();
    for _ in 0..requests {
        let path = attempt_groups(picker, 3).join(" ");
        *paths.entry(path).or_default() += 1;
    }
    paths
}

fn expected<const N: usize>(paths: [(&str, usize); N]) -> BTreeMap<String, usize> {
    paths
        .map(|(path, requests)| (path.to_owned(), requests))
        .into()
}

#[test]
fn retry_leaves_a_group_of_one_endpoint() {
    let canary = picker(&[(9_000, 5), (1_000, 1)]);
    assert_eq!(
        paths(&canary, 1_000),
        expected([("v1 v1 v1", 900), ("v2 v1 v1", 100)])
    );
}

#[test]
fn second_retry_leaves_a_low_weight_group() {
    let canary = picker(&[(9_000, 5), (1_000, 5)]);
    assert_eq!(
        paths(&canary, 1_000),
        expected([("v1 v1 v1", 900), ("v2 v2 v1", 100)])
    );
}

#[test]
fn retry_never_goes_to_a_group_without_weight() {
    let switched = picker(&[(0, 5), (10_000, 1)]);
    assert_eq!(paths(&switched, 100), expected([("v2 v2 v2", 100)]));
}

#[test]
fn retry_reuses_an_endpoint_as_a_last_resort() {
    let two = picker(&[(9_000, 1), (1_000, 1)]);
    let paths = paths(&two, 1_000);
    assert_eq!(paths.keys().collect::<Vec<_>>(), ["v1 v2 v1", "v2 v1 v1"]);
}

proptest! {
    #[test]
    fn retries_do_not_change_the_shares(weight in 1_u32..10_000, small in 1_usize..4, often in 1_usize..5) {
        let picker = picker(&[(10_000 - weight, 5), (weight, small)]);
        let mut second_count = 0_u32;
        for call in 1_u32..=500 {
            let attempts = if (call as usize).is_multiple_of(often) { 3 } else { 1 };
            let groups = attempt_groups(&picker, attempts);
            second_count += u32::from(*groups[0] == *"v2");
            let due = f64::from(call * weight) / 10_000.0;
            prop_assert!((f64::from(second_count) - due).abs() <= 2.0);
        }
    }
}
