//! Tests for group and endpoint selection, using fake endpoints.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::balance::endpoint_stats::ConnectionState::{Connected, Connecting, Disconnected};
use crate::balance::test_support::{
    FakeEndpoint, config, group, pick, picker, requests_by_group, rng,
};
use crate::policy::{Balancing, FallbackPolicy};
use crate::view::GroupState::{Active, Dark, Retiring, RolledBack, Standby};

#[test]
fn shares_depend_on_weights_and_not_on_the_number_of_endpoints() {
    let picker = picker(vec![
        group("v1", Active, 9_900, &[Connected; 100]),
        group("v2", Active, 100, &[Connected]),
        group("v3", Dark, 0, &[Connected; 100]),
    ]);
    let expected = BTreeMap::from([("v1", 9_900), ("v2", 100)]);
    assert_eq!(requests_by_group(&picker, 10_000), expected);
}

#[test]
fn group_with_full_weight_receives_all_traffic() {
    let picker = picker(vec![
        group("v1", Standby, 0, &[Connected; 3]),
        group("v2", Active, 10_000, &[Connected; 2]),
    ]);
    assert_eq!(
        requests_by_group(&picker, 5_000),
        BTreeMap::from([("v2", 5_000)])
    );
    assert!(!picker.fallback().is_degraded());
}

#[test]
fn share_of_an_unreachable_group_goes_to_the_other_weighted_ones() {
    for endpoints in [&[][..], &[Disconnected]] {
        let picker = picker(vec![
            group("v1", Active, 6_000, &[Connected]),
            group("v2", Active, 3_000, &[Connected]),
            group("v3", Active, 1_000, endpoints),
        ]);
        let requests = requests_by_group(&picker, 900);
        assert!((598..=602).contains(&requests["v1"]), "{requests:?}");
        assert_eq!(requests["v1"] + requests["v2"], 900);
        assert_eq!(picker.fallback().unreachable, vec![Arc::from("v3")]);
    }
}

#[test]
fn calls_fall_back_to_standby_then_dark_then_retiring_groups() {
    let fallback = |standby, dark, fallback| {
        let groups = vec![
            group("v1", Retiring, 0, &[Connected]),
            group("v2", Active, 10_000, &[Disconnected]),
            group("v3", Dark, 0, &[dark]),
            group("v4", Standby, 0, &[standby]),
        ];
        let config = PickerConfig {
            fallback,
            ..config(Balancing::LeastLoaded)
        };
        let picker = Picker::new(groups, &config, &mut PickerState::default(), &mut rng());
        let requests = requests_by_group(&picker, 10);
        (picker.fallback().level, *requests.keys().next().unwrap())
    };
    use FallbackLevel as Level;
    assert_eq!(
        fallback(Connected, Connected, FallbackPolicy::Dark),
        (Level::Standby, "v4")
    );
    assert_eq!(
        fallback(Disconnected, Connected, FallbackPolicy::Dark),
        (Level::Dark, "v3")
    );
    let retiring = (Level::Retiring, "v1");
    assert_eq!(
        fallback(Disconnected, Connected, FallbackPolicy::Standby),
        retiring
    );
    assert_eq!(
        fallback(Disconnected, Disconnected, FallbackPolicy::Dark),
        retiring
    );
}

#[test]
fn connecting_group_keeps_its_share() {
    let picker = picker(vec![
        group("v1", Active, 9_000, &[Connecting; 3]),
        group("v2", Active, 1_000, &[Connected]),
    ]);
    let mut rng = rng();
    let requests = (0..1_000).filter(|_| {
        let group = picker.next_group().unwrap();
        pick(&picker, group, &mut rng).is_none()
    });
    assert_eq!(requests.count(), 900);
    assert!(picker.fallback().unreachable.is_empty());
}

#[test]
fn suspects_are_called_only_while_no_ready_endpoint_is_connected() {
    for (state, expected) in [(Connected, 0), (Disconnected, 1)] {
        let mut group = group("v1", Active, 10_000, &[state, Connected]);
        group.candidates[1].is_ready = false;
        let (picker, mut rng) = (picker(vec![group]), rng());
        for _ in 0..100 {
            assert_eq!(pick(&picker, 0, &mut rng).unwrap().number, expected);
        }
    }
}

#[test]
fn endpoint_that_disconnected_after_the_picker_was_built_is_skipped() {
    for balancing in [Balancing::LeastLoaded, Balancing::RoundRobin] {
        let group = group("v1", Active, 10_000, &[Connected; 5]);
        let stats = group
            .candidates
            .iter()
            .map(|candidate| Arc::clone(&candidate.stats));
        let stats: Vec<_> = stats.collect();
        let mut state = PickerState::default();
        let picker = Picker::new(vec![group], &config(balancing), &mut state, &mut rng());
        stats[..4]
            .iter()
            .for_each(|stats| stats.set_state(Disconnected));
        assert_eq!(requests_by_group(&picker, 100).len(), 1);
        stats[4].set_state(Disconnected);
        assert!(pick(&picker, 0, &mut rng()).is_none());
    }
}

#[test]
fn retry_avoids_endpoints_that_hang() {
    let picker = picker(vec![group("v1", Active, 10_000, &[Connected; 6])]);
    let (mut rng, now) = (rng(), Instant::now());
    for hanging in 0..3 {
        let is_hanging = |endpoint: &FakeEndpoint| endpoint.number == hanging;
        let endpoint = picker.pick(0, None, is_hanging, now, &mut rng).unwrap();
        (0..3).for_each(|_| endpoint.stats.record_request_start());
    }
    let is_untried = |endpoint: &FakeEndpoint| endpoint.number != 0;
    let retries = (0..10_000).filter(|_| {
        let endpoint = picker.pick_for_retry(0, None, is_untried, now, &mut rng);
        endpoint.unwrap().number < 3
    });
    let misled = retries.count();
    assert!(misled < 20, "{misled} of 10,000");
}

#[test]
fn other_groups_are_picked_by_share_if_they_have_an_accepted_endpoint() {
    let picker = picker(vec![
        group("v1", Active, 5_000, &[Connected]),
        group("v2", Active, 3_000, &[Connected; 9]),
        group("v3", Active, 1_000, &[Connected]),
        group("v4", Active, 1_000, &[Connected]),
        group("v5", Standby, 0, &[Connected]),
    ]);
    let (mut rng, now) = (rng(), Instant::now());
    let mut counts = BTreeMap::<&str, u32>::new();
    for _ in 0..10_000 {
        let accepts = |endpoint: &FakeEndpoint| endpoint.group != "v3";
        let endpoint = picker.pick_other_group(Some(0), None, accepts, now, &mut rng);
        *counts.entry(endpoint.unwrap().group).or_default() += 1;
    }
    assert_eq!(counts.len(), 2, "{counts:?}");
    assert!((7_300..7_700).contains(&counts["v2"]), "{counts:?}");
}

#[test]
fn traffic_is_proportional_to_capacity_when_busy_or_idle() {
    for is_loaded in [true, false] {
        let mut group = group("v1", Active, 10_000, &[Connected; 2]);
        group.candidates[1].capacity = 300;
        let (picker, mut rng) = (picker(vec![group]), rng());
        let requests = (0..40_000).filter(|_| {
            let endpoint = pick(&picker, 0, &mut rng).unwrap();
            if is_loaded {
                endpoint.stats.record_request_start();
            }
            endpoint.number == 1
        });
        let larger = requests.count();
        assert!((29_600..30_400).contains(&larger), "{larger} of 40,000");
    }
}

/// Sends 50 requests per second to three identical endpoints. Most take about 5 ms, but 1% take
/// about 50 ms.
#[test]
fn identical_endpoints_share_low_traffic_evenly() {
    const WINDOW_REQUESTS: u64 = 250;
    let (mut rng, started) = (rng(), Instant::now());
    let picker = picker(vec![group("v1", Active, 10_000, &[Connected; 3])]);
    let mut in_flight: Vec<(Duration, Duration, FakeEndpoint)> = Vec::new();
    let mut counts = [0_u64; 3];
    for call in 1..=20 * WINDOW_REQUESTS {
        let now = Duration::from_millis(call * 20);
        in_flight.retain(|(end, latency, endpoint)| {
            if *end <= now {
                endpoint.stats.record_request_end();
                endpoint.stats.latency().record(started + *end, *latency);
            }
            *end > now
        });
        let endpoint = picker.pick(0, None, |_| true, started + now, &mut rng);
        let endpoint = endpoint.unwrap();
        endpoint.stats.record_request_start();
        counts[endpoint.number] += 1;
        let outlier = if rng.random_ratio(1, 100) { 45_000 } else { 0 };
        let latency = Duration::from_micros(rng.random_range(4_000..7_000) + outlier);
        in_flight.push((now + latency, latency, endpoint.clone()));
        if call % WINDOW_REQUESTS == 0 {
            let shares = counts.map(|count| count * 100 / WINDOW_REQUESTS);
            assert!(
                shares.iter().all(|share| (20..=47).contains(share)),
                "{shares:?} % after {now:?}"
            );
            counts = [0; 3];
        }
    }
}

#[test]
fn slow_endpoint_is_avoided_until_its_latency_decays() {
    let group = group("v1", Active, 10_000, &[Connected; 10]);
    let stats = group
        .candidates
        .iter()
        .map(|candidate| Arc::clone(&candidate.stats));
    let stats: Vec<_> = stats.collect();
    let (picker, mut rng, started) = (picker(vec![group]), rng(), Instant::now());
    let mut requests_to_slow = |now| {
        let requests = (0..1_000).filter(|_| {
            let endpoint = picker.pick(0, None, |_| true, now, &mut rng);
            endpoint.unwrap().number == 4
        });
        requests.count()
    };
    for (number, stats) in stats.iter().enumerate() {
        let latency = if number == 4 { 400 } else { 10 };
        stats
            .latency()
            .record(started, Duration::from_millis(latency));
    }
    assert_eq!(requests_to_slow(started), 0);
    let later = started + Duration::from_secs(30);
    for stats in stats.iter().enumerate().filter(|entry| entry.0 != 4) {
        stats.1.latency().record(later, Duration::from_millis(10));
    }
    assert!(requests_to_slow(later) > 0);
}

#[test]
fn shares_are_exact_while_endpoints_come_and_go() {
    let (mut state, mut rng) = (PickerState::default(), rng());
    let config = config(Balancing::LeastLoaded);
    let mut canary = 0_u32;
    for round in 1..=1_000_usize {
        let mut endpoints = vec![Connected; 5 + round % 11];
        endpoints[round % 5] = Disconnected;
        let groups = vec![
            group("v1", Active, 9_900, &endpoints),
            group("v2", Active, 100, &vec![Connected; 1 + round % 3]),
        ];
        let picker = Picker::new(groups, &config, &mut state, &mut rng);
        let requests = (0..3).filter(|_| picker.next_group() == Some(1));
        canary += requests.count() as u32;
        let due = (round * 3) as f64 * 0.01;
        let difference = (f64::from(canary) - due).abs();
        assert!(difference <= 1.0, "{canary}, not {due}");
    }
}

proptest! {
    /// Every request goes to a connected endpoint at the first reachable fallback level.
    #[test]
    fn calls_go_to_connected_endpoints_of_the_right_level(
        shape in proptest::collection::vec(
            (0_u32..3, 0_usize..5, proptest::collection::vec(0_usize..3, 0..4)),
            1..6,
        ),
        fallback in proptest::sample::select(&[FallbackPolicy::None, FallbackPolicy::Standby, FallbackPolicy::Dark]),
    ) {
        const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
        let shape = shape.iter().zip(NAMES);
        let groups: Vec<_> = shape
            .map(|((weight, state, endpoints), name)| {
                let states = [Connected, Disconnected, Connecting];
                let endpoints: Vec<_> = endpoints.iter().map(|index| states[*index]).collect();
                let state = [Active, Dark, Standby, Retiring, RolledBack][*state];
                group(name, state, weight * 1_000, &endpoints)
            })
            .collect();
        let expected = Fallback::new(&groups, fallback).level;
        let levels = groups.iter().map(|group| (group.name.to_string(), group.level()));
        let levels: BTreeMap<_, _> = levels.collect();
        let config = PickerConfig { fallback, ..config(Balancing::LeastLoaded) };
        let mut rng = rng();
        let picker = Picker::new(groups, &config, &mut PickerState::default(), &mut rng);
        for _ in 0..50 {
            let Some(group) = picker.next_group() else {
                prop_assert_eq!(expected, FallbackLevel::Nothing);
                break;
            };
            if let Some(endpoint) = pick(&picker, group, &mut rng) {
                prop_assert!(endpoint.stats.is_connected());
                prop_assert_eq!(levels[endpoint.group], expected);
            }
        }
    }
}
