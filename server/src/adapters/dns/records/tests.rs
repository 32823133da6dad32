//! Tests for address and SRV record selection.

use std::collections::BTreeSet;

use proptest::prelude::{ProptestConfig, prop_assert, proptest};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use trimtab_registry::instance::DeclaredStatus;

use super::*;
use crate::callers::views::fallback::testing::Catalog;

fn group(name: &str) -> GroupName {
    GroupName::parse(name).expect("a name")
}

fn recipient(host: u8, bytes_available: usize) -> Recipient {
    let address = [127, 0, 0, host].into();
    Recipient {
        address,
        bytes_available,
    }
}

/// Returns the SRV weights that `recipient` receives, keyed by port.
fn weights(catalog: &Catalog, recipient: Recipient) -> BTreeMap<u16, u64> {
    let selection = ServiceRecords::from_view(&catalog.view()).targets(None, recipient);
    let targets = selection.targets.into_iter();
    targets
        .map(|(target, weight)| (target.port, u64::from(weight)))
        .collect()
}

#[test]
fn srv_weights_are_share_times_capacity() {
    let mut catalog = Catalog::with(&[("v1", 2), ("v2", 1)]);
    catalog.register("v2", "large", "127.0.0.1:5000", "z1", 300);
    catalog.set_weights(&[("v1", 8_000), ("v2", 2_000)]);
    let weights = weights(&catalog, recipient(1, 512));
    assert_eq!(weights.len(), 4);
    for (weight, exact) in weights.values().zip([65_280, 65_280, 8_160, 24_480]) {
        assert!(weight.abs_diff(exact) < 256, "{weights:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn srv_weights_preserve_group_shares(
        (v1, v2) in (1..150_u16, 1..150_u16),
        share in 1..10_000_u32,
        bytes_available in 100..8_000_usize,
        host: u8,
    ) {
        let mut catalog = Catalog::with(&[("v1", v1), ("v2", v2)]);
        catalog.set_weights(&[("v1", 10_000 - share), ("v2", share)]);
        let weights = weights(&catalog, recipient(host, bytes_available));
        prop_assert!(weights.len() <= (bytes_available / 40).min(srv::TARGETS_MAX));
        // Check both the raw weights and the weights as HAProxy rounds them.
        for (step, tolerance) in [(1, 0.5), (256, 40.0)] {
            let sum = |first: u16| -> u64 {
                weights.range(first..).map(|(_, weight)| weight.div_ceil(step)).sum()
            };
            let found = 10_000.0 * sum(4_000 + v1) as f64 / sum(0) as f64;
            prop_assert!((found - f64::from(share)).abs() < tolerance, "{found}: {weights:?}");
        }
    }
}

#[test]
fn clients_get_different_instances_and_keep_them_when_one_leaves() {
    let mut catalog = Catalog::with(&[("v1", 50)]);
    let ports = |catalog: &Catalog, host| -> BTreeSet<u16> {
        weights(catalog, recipient(host, 400)).into_keys().collect()
    };
    let before: Vec<_> = (0..100).map(|host| ports(&catalog, host)).collect();
    assert_eq!(before.iter().flatten().collect::<BTreeSet<_>>().len(), 50);
    catalog.declare("v1-0", DeclaredStatus::Draining);
    for (before, host) in before.iter().zip(0..) {
        let after = ports(&catalog, host);
        assert_eq!(after.len(), 10);
        assert!(before.difference(&after).all(|port| *port == 4_000));
    }
}

#[test]
fn truncation_drops_lowest_weighted_groups() {
    let mut catalog = Catalog::with(&[("v1", 1), ("v2", 1), ("v3", 1)]);
    catalog.set_weights(&[("v1", 4_000), ("v2", 100), ("v3", 5_900)]);
    let weights = weights(&catalog, recipient(1, 80));
    assert!(weights.keys().eq(&[4_000, 4_002]), "{weights:?}");
}

#[test]
fn address_selection_follows_group_weights() {
    let mut catalog = Catalog::with(&[]);
    for number in 1..=20 {
        let group = if number <= 10 { "v1" } else { "v2" };
        let address = format!("127.0.0.{number}:80");
        catalog.register(group, &format!("i{number}"), &address, "z1", 100);
    }
    catalog.set_weights(&[("v1", 9_500), ("v2", 500)]);
    let records = ServiceRecords::from_view(&catalog.view());
    let mut rng = SmallRng::seed_from_u64(1);
    let mut canary = 0;
    for _ in 0..2_000 {
        let drawn = records.addresses(None, Family::V4, &mut rng);
        assert_eq!(drawn.len(), ADDRESSES_MAX);
        let is_canary = |ip: &IpAddr| matches!(ip, IpAddr::V4(ip) if ip.octets()[3] > 10);
        let canary_count = drawn.iter().filter(|ip| is_canary(ip)).count();
        assert!(
            canary_count == 0 || canary_count == drawn.len(),
            "a response should not mix groups"
        );
        canary += u32::from(canary_count > 0);
    }
    // The expected count is 100. Allow three standard deviations (29) either way.
    assert!((71..=129).contains(&canary), "{canary} of 2000");
    let v2 = group("v2");
    let drawn = records.addresses(Some(&v2), Family::V4, &mut rng);
    assert_eq!(
        drawn.len(),
        ADDRESSES_MAX,
        "a group query should ignore weights"
    );
    let none = records.addresses(None, Family::V6, &mut rng);
    assert!(none.is_empty());
}

#[test]
fn addresses_are_deduplicated_and_exclude_draining_instances() {
    let mut catalog = Catalog::with(&[("v1", 3)]);
    catalog.register("v1", "other", "[::1]:80", "z1", 100);
    catalog.register("v1", "named", "db.example:80", "z1", 100);
    catalog.register("v1", "leaving", "127.0.0.9:80", "z1", 100);
    catalog.declare("leaving", DeclaredStatus::Draining);
    let records = ServiceRecords::from_view(&catalog.view());
    let mut rng = SmallRng::seed_from_u64(1);
    let mut drawn = |family| records.addresses(None, family, &mut rng);
    assert_eq!(
        drawn(Family::V4),
        ["127.0.0.1".parse::<IpAddr>().expect("v4")]
    );
    assert_eq!(drawn(Family::V6), ["::1".parse::<IpAddr>().expect("v6")]);
    let targets = records.targets(None, recipient(1, 512)).targets;
    let mut hosts: Vec<String> = targets
        .iter()
        .map(|target| target.0.host.to_string())
        .collect();
    hosts.sort();
    hosts.dedup();
    let expected = [
        "db.example.",
        "ip-127-0-0-1.trimtab.",
        "ip6-0-0-0-0-0-0-0-1.trimtab.",
    ];
    assert_eq!(hosts, expected);
}
