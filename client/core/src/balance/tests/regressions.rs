//! Regression tests for weighted routing bugs reported in other projects and not covered elsewhere.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::SmallRng;

use crate::balance::endpoint_stats::ConnectionState::{Connected, Disconnected};
use crate::balance::pick_endpoint;
use crate::balance::picker::Picker;
use crate::balance::picker_state::PickerState;
use crate::balance::test_support::{
    CONNECTIONS_MAX, FakeConnection, config, endpoint_set, group, pick, picker, rng,
};
use crate::outcome::Outcome;
use crate::policy::Balancing;
use crate::sticky::{Affinity, StickyKey};
use crate::view::GroupState::{Active, Dark, Standby};
use crate::view::{Group, Instance, InstanceStatus, View};

#[test]
fn first_requests_across_processes_follow_the_weights() {
    let config = config(Balancing::LeastLoaded);
    let first_group = |process| {
        let groups = vec![
            group("v1", Active, 9_500, &[Connected]),
            group("v2", Active, 500, &[Connected]),
        ];
        let rng = &mut SmallRng::seed_from_u64(process);
        let picker = Picker::new(groups, &config, &mut PickerState::default(), rng);
        picker.next_group().unwrap()
    };
    let canary: usize = (0..10_000).map(first_group).sum();
    assert!((420..580).contains(&canary), "{canary} of 10,000");
}

#[test]
fn sticky_canary_shrinks_with_its_weight() {
    let on_canary = |weight: u32| -> BTreeSet<u32> {
        let picker = picker(vec![
            group("v1", Active, 10_000 - weight, &[Connected]),
            group("v2", Active, weight, &[Connected]),
        ]);
        let is_on = |user: &u32| {
            let bucket = StickyKey::new(user.to_le_bytes()).bucket();
            picker.group_for_bucket(bucket) == Some(1)
        };
        (0..100_000).filter(is_on).collect()
    };
    let first = on_canary(1_000);
    assert!((9_600..10_400).contains(&first.len()), "{}", first.len());
    assert!(on_canary(5_000).is_superset(&first));
    assert_eq!(on_canary(1_000), first);
}

#[test]
fn new_endpoint_does_not_get_all_calls() {
    for balancing in [Balancing::RoundRobin, Balancing::LeastLoaded] {
        let (mut state, mut rng) = (PickerState::default(), rng());
        for endpoints in 10..60 {
            let group = group("v1", Active, 10_000, &vec![Connected; endpoints]);
            for old in &group.candidates[..endpoints - 1] {
                let latency = Duration::from_millis(20);
                old.stats.latency().record(Instant::now(), latency);
                old.stats.record_request_start();
            }
            let picker = Picker::new(vec![group], &config(balancing), &mut state, &mut rng);
            let requests = (0..endpoints * 10)
                .filter(|_| pick(&picker, 0, &mut rng).unwrap().number == endpoints - 1);
            let to_new = requests.count();
            // Least-loaded compares two random endpoints, and the new one always wins, so it gets
            // about twice its fair share of 10 requests.
            let most = if balancing == Balancing::RoundRobin {
                11
            } else {
                20 + 16
            };
            assert!(to_new <= most, "{to_new} of {endpoints}0, {balancing}");
        }
    }
}

#[test]
fn endpoint_is_not_retained_if_a_new_cluster_reports_that_its_address_was_reused() {
    for (address_reuse_revision, expected) in [(0, 10), (2, 5)] {
        let now = Instant::now();
        let mut endpoints = endpoint_set("", now);
        endpoints.apply_view(view(1_000, 10_000), Some(1), now, FakeConnection::connected);
        let mut next = Arc::unwrap_or_clone(view(3, 10_000));
        next.groups[0].instances.clear();
        next.address_reuse_revision = address_reuse_revision;
        endpoints.apply_view(Arc::new(next), Some(2), now, FakeConnection::connected);
        assert_eq!(endpoints.endpoints().count(), expected);
    }
}

#[test]
fn large_service_does_not_exhaust_file_descriptors() {
    let mut view = Arc::unwrap_or_clone(view(1, 10_000));
    let instance = view.groups[0].instances[0].clone();
    view.groups[0].instances = (10_000..13_000)
        .map(|number| Instance {
            id: format!("v1-{number}").into(),
            ..instance.clone()
        })
        .collect();
    let now = Instant::now();
    let mut endpoints = endpoint_set("", now);
    endpoints.apply_view(Arc::new(view), Some(1), now, FakeConnection::connected);
    // The second group still gets its minimum of one connection.
    assert_eq!(endpoints.endpoints().count(), CONNECTIONS_MAX + 1);
}

#[test]
fn suspect_instances_that_cannot_be_reached_are_replaced_in_the_subset() {
    let mut view = Arc::unwrap_or_clone(view(1, 10_000));
    let instance = view.groups[0].instances[0].clone();
    view.groups[0].instances = (0..3 * CONNECTIONS_MAX)
        .map(|number| Instance {
            id: format!("v1-{number}").into(),
            status: InstanceStatus::Suspect,
            ..instance.clone()
        })
        .collect();
    let (view, now) = (Arc::new(view), Instant::now());
    let mut endpoints = endpoint_set("", now);
    let refused = |address: &_, _: Option<&_>| FakeConnection::new(address, Disconnected);
    endpoints.apply_view(Arc::clone(&view), Some(1), now, refused);
    let before = endpoints.endpoints().count();
    endpoints.apply_view(view, Some(1), now, FakeConnection::connected);
    assert!(endpoints.endpoints().count() >= before + CONNECTIONS_MAX);
}

/// An application that drops its requests after a timeout leaves a hung endpoint looking idle.
#[test]
fn hung_endpoint_is_avoided_even_if_abandoned_requests_cannot_eject_it() {
    let (mut now, mut rng) = (Instant::now(), rng());
    let mut endpoints = endpoint_set("", now);
    endpoints.apply_view(view(1, 10_000), Some(1), now, FakeConnection::connected);
    let picker = endpoints.picker(now, &mut rng);

    let mut lost = 0;
    for _ in 0..5_000 {
        let affinity = Affinity::default();
        let (endpoint, context) =
            pick_endpoint::pick(&picker, &mut None, &[], &affinity, now, &mut rng).unwrap();
        let request = endpoint.record_request_start(None, context);

        let (outcome, milliseconds) = match &*endpoint.id {
            "v1-0" => (Outcome::Abandoned, 1_000),
            _ => (Outcome::Success, 10),
        };
        lost += u32::from(outcome == Outcome::Abandoned);
        now += Duration::from_millis(milliseconds);
        assert!(!endpoint.record_request_end(&request, outcome, now));
    }

    // Round robin would lose 1,000.
    assert!(lost < 500, "{lost} requests were lost");
}

/// Builds a view that gives `weight` to `v1` and the remainder to a new group, `v2`.
fn view(revision: u64, weight: u32) -> Arc<View> {
    let group = |name: &str, weight, state_without| Group {
        name: name.into(),
        state: if weight > 0 { Active } else { state_without },
        weight,
        instances: (0..5)
            .map(|number| Instance {
                id: format!("{name}-{number}").into(),
                address: format!("127.0.0.1:{number}").into(),
                zone: "".into(),
                capacity: 100,
                metadata: Arc::default(),
                status: InstanceStatus::Ready,
                tls_identity: None,
            })
            .collect(),
    };
    Arc::new(View {
        revision,
        groups: vec![
            group("v1", weight, Standby),
            group("v2", 10_000 - weight, Dark),
        ],
        ..View::default()
    })
}
