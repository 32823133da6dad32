//! Property tests for sticky routing, panic mode, zone-aware routing and consistent hashing.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use crate::balance::endpoint_stats::ConnectionState::{Connected, Disconnected};
use crate::balance::fallback::CandidateGroup;
use crate::balance::picker::Picker;
use crate::balance::picker_state::PickerState;
use crate::balance::test_support::{FakeEndpoint, config, group, pick, picker, rng};
use crate::policy::Balancing;
use crate::sticky::{BUCKETS, Bucket, StickyKey};
use crate::view::GroupState::Active;

const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Generates weights for two to six groups, some of which may be 0.
fn weights() -> impl Strategy<Value = Vec<u32>> {
    proptest::collection::vec(0_u32..100, 2..=6).prop_map(|parts| {
        let sum: u32 = parts.iter().sum::<u32>().max(1);
        let mut weights: Vec<u32> = parts
            .iter()
            .map(|fraction| fraction * 10_000 / sum)
            .collect();
        weights[0] += 10_000 - weights.iter().sum::<u32>();
        weights
    })
}

/// Returns each bucket's group index when group `lost` is unreachable.
fn bucket_groups(weights: &[u32], lost: Option<usize>) -> Vec<usize> {
    let groups = weights.iter().enumerate().map(|(position, weight)| {
        let state = if Some(position) == lost {
            Disconnected
        } else {
            Connected
        };
        group(NAMES[position], Active, *weight, &[state])
    });
    let picker = picker(groups.collect());
    let buckets = (0..BUCKETS).filter_map(Bucket::new);
    let group_for_bucket = |bucket| {
        let name = picker.group_name(picker.group_for_bucket(bucket)?)?;
        NAMES.iter().position(|known| **known == **name)
    };
    buckets
        .map(|bucket| group_for_bucket(bucket).unwrap())
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn each_group_has_as_many_buckets_as_basis_points(weights in weights()) {
        let mut counts = vec![0_u32; weights.len()];
        for group in bucket_groups(&weights, None) {
            counts[group] += 1;
        }
        prop_assert_eq!(counts, weights);
    }

    #[test]
    fn raising_a_later_group_moves_buckets_forward_only(
        weights in weights(), from in 0_usize..6, to in 0_usize..6, fraction in 0.0_f64..1.0,
    ) {
        let (from, to) = (from % weights.len(), to % weights.len());
        prop_assume!(from < to);
        let mut raised = weights.clone();
        let moved = (f64::from(weights[from]) * fraction) as u32;
        raised[from] -= moved;
        raised[to] += moved;
        let before = bucket_groups(&weights, None);
        let mut changed = 0;
        for (before, after) in before.into_iter().zip(bucket_groups(&raised, None)) {
            prop_assert!(before <= after);
            changed += u32::from(before != after);
        }
        prop_assert!(changed <= moved * (to - from) as u32);
    }

    #[test]
    fn unreachable_group_moves_only_its_own_buckets(weights in weights(), lost in 0_usize..6) {
        let lost = lost % weights.len();
        prop_assume!(weights[lost] < 10_000);
        let before = bucket_groups(&weights, None);
        let mut counts = vec![0_u32; weights.len()];
        for (before, after) in before.into_iter().zip(bucket_groups(&weights, Some(lost))) {
            prop_assert!(before == after || before == lost);
            counts[after] += 1;
        }
        let rest = f64::from(10_000 - weights[lost]);
        for (group, count) in counts.iter().enumerate().filter(|(group, _)| *group != lost) {
            let due = f64::from(weights[group]) * 10_000.0 / rest;
            prop_assert!((f64::from(*count) - due).abs() <= 1.0, "{count}, not {due}");
        }
    }

    /// Ejected and suspect endpoints return to rotation once the others have less than half the
    /// connected capacity, so no endpoint gets more than twice its fair share.
    #[test]
    fn no_endpoint_gets_more_than_twice_its_fair_share(
        endpoints in proptest::collection::vec(
            (any::<bool>(), any::<bool>(), any::<bool>(), 1_u32..1_000), 1..8,
        ),
    ) {
        let mut group = group("a", Active, 10_000, &vec![Connected; endpoints.len()]);
        let mut capacities = BTreeMap::new();
        let (mut preferred, mut preferred_capacity) = (BTreeSet::new(), 0);
        for (number, (ready, ejected, connected, capacity)) in endpoints.into_iter().enumerate() {
            let candidate = &mut group.candidates[number];
            (candidate.is_ready, candidate.is_ejected) = (ready, ejected);
            candidate.capacity = capacity;
            if !connected {
                candidate.stats.set_state(Disconnected);
                candidate.state = Disconnected;
                continue;
            }
            capacities.insert(number, capacity);
            if ready && !ejected {
                preferred.insert(number);
                preferred_capacity += capacity;
            }
        }
        let total_weight: u32 = capacities.values().sum();
        let is_enough = !preferred.is_empty() && preferred_capacity * 2 >= total_weight;
        let (picker, mut rng) = (picker(vec![group]), rng());
        let mut requests = BTreeMap::<usize, u32>::new();
        for _ in 0..20_000 {
            if let Some(endpoint) = pick(&picker, 0, &mut rng) {
                *requests.entry(endpoint.number).or_default() += 1;
                endpoint.stats.record_request_start();
            }
        }
        prop_assert!(!is_enough || requests.keys().all(|number| preferred.contains(number)));
        for (number, requests) in requests {
            let fair = f64::from(capacities[&number]) / f64::from(total_weight);
            let share = f64::from(requests) / 20_000.0;
            prop_assert!(share <= fair * 2.0 + 0.01, "share {share}, fair share {fair}");
        }
    }
}

fn zoned_group(zones: &[&str]) -> CandidateGroup<FakeEndpoint> {
    let mut group = group("a", Active, 10_000, &vec![Connected; zones.len()]);
    for (candidate, zone) in group.candidates.iter_mut().zip(zones) {
        candidate.zone = (*zone).into();
    }
    group
}

/// Sends requests from a caller in zone `x` and returns how many each endpoint received.
fn requests_from_x(
    group: CandidateGroup<FakeEndpoint>,
    balancing: Balancing,
    requests: usize,
) -> Vec<usize> {
    let (mut config, mut rng) = (config(balancing), rng());
    config.zone = Some("x");
    let mut counts = vec![0; group.candidates.len()];
    let picker = Picker::new(vec![group], &config, &mut PickerState::default(), &mut rng);
    for _ in 0..requests {
        counts[pick(&picker, 0, &mut rng).unwrap().number] += 1;
    }
    counts
}

#[test]
fn traffic_stays_in_zone_up_to_its_capacity() {
    for balancing in [Balancing::LeastLoaded, Balancing::RoundRobin] {
        let group = zoned_group(&["x", "y", "y", "y", "z", "z", "z"]);
        let counts = requests_from_x(group, balancing, 70_000);
        // Zone x has 1/7 of the capacity and 1/3 of the callers, so 3/7 of its traffic stays local.
        assert!(counts[0].abs_diff(30_000) < 700, "{counts:?}");
        for count in &counts[1..] {
            assert!(count.abs_diff(40_000 / 6) < 400, "{counts:?}");
        }
    }
}

#[test]
fn zone_preference_applies_to_ejected_and_suspect_endpoints() {
    for (is_ready, is_ejected) in [(false, false), (true, true)] {
        let mut group = zoned_group(&["x", "y"]);
        for candidate in &mut group.candidates {
            (candidate.is_ready, candidate.is_ejected) = (is_ready, is_ejected);
        }
        assert_eq!(
            requests_from_x(group, Balancing::LeastLoaded, 1_000),
            [1_000, 0]
        );
    }
}

#[test]
fn calls_leave_a_zone_without_endpoints() {
    let counts = requests_from_x(zoned_group(&["y", "z", "z"]), Balancing::LeastLoaded, 3_000);
    assert_eq!(counts.iter().sum::<usize>(), 3_000);
}

#[test]
fn lost_endpoint_moves_only_its_own_keys() {
    let config = config(Balancing::ConsistentHash);
    let keys = (0..2_000).map(|n| StickyKey::new(format!("cart-{n}")));
    let keys: Vec<StickyKey> = keys.collect();
    let mut state = PickerState::default();
    let mut key_endpoints = |lost: Option<usize>| -> Vec<usize> {
        let mut group = group("a", Active, 10_000, &[Connected; 10]);
        if let Some(lost) = lost {
            group.candidates[lost].stats.set_state(Disconnected);
            group.candidates[lost].state = Disconnected;
        }
        let (mut rng, now) = (rng(), std::time::Instant::now());
        let picker = Picker::new(vec![group], &config, &mut state, &mut rng);
        let keys = keys.iter();
        keys.map(|key| {
            picker
                .pick(0, Some(key), |_| true, now, &mut rng)
                .unwrap()
                .number
        })
        .collect()
    };
    let before = key_endpoints(None);
    for (before, during) in before.iter().zip(key_endpoints(Some(3))) {
        assert!(during != 3 && (*before == during || *before == 3));
    }
    assert_eq!(key_endpoints(None), before);
    let mut counts = [0_usize; 10];
    before.iter().for_each(|endpoint| counts[*endpoint] += 1);
    assert!(
        counts.iter().all(|count| (130..280).contains(count)),
        "{counts:?}"
    );
}
