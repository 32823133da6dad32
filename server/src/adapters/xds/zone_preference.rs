//! Computes endpoint weights that keep traffic in the client's zone, as far as capacity allows.
//!
//! This uses [`ZoneSplit`], the same algorithm as the client crate. Envoy's built-in zone-aware
//! routing isn't an option. It requires an xDS cluster that lists the client's peers, and gRPC
//! clients have no such cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use trimtab_client_core::balance::zone_split::ZoneSplit;

use super::resources::Member;

/// Splits a group's members into two priority tiers for a client in `client_zone`.
///
/// The second tier only receives traffic while the entire first tier is unavailable. `zones` lists
/// every zone in which the group has instances.
pub(super) fn tiers<'a>(
    members: Vec<Member<'a>>,
    client_zone: &str,
    zones: &BTreeSet<&str>,
) -> Vec<Vec<Member<'a>>> {
    let mut capacities: BTreeMap<Arc<str>, u64> =
        zones.iter().map(|zone| (Arc::from(*zone), 0)).collect();
    for member in &members {
        *capacities.entry(member.zone.into()).or_default() += u64::from(member.weight);
    }
    let split = ZoneSplit::new(client_zone, &capacities);

    let spillover: f64 = members
        .iter()
        .filter(|member| member.zone != client_zone)
        .map(|member| split.spillover_weight(member.zone, member.weight))
        .sum();

    // A zone's share of traffic per unit of capacity.
    let factor = |zone: &str| {
        if zone == client_zone {
            split.local / capacities.get(client_zone).copied().unwrap_or(1) as f64
        } else {
            (1.0 - split.local) * split.spillover_weight(zone, 1) / spillover.max(f64::MIN_POSITIVE)
        }
    };
    let largest_factor = members
        .iter()
        .map(|member| factor(member.zone))
        .fold(0.0, f64::max);

    let (mut first_tier, second_tier): (Vec<_>, Vec<_>) = members
        .into_iter()
        .partition(|member| factor(member.zone) > 0.0);
    for member in &mut first_tier {
        let weight = f64::from(member.weight) * factor(member.zone) / largest_factor;
        member.weight = (weight.round() as u32).max(1);
    }
    vec![first_tier, second_tier]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each zone's percentage of traffic, given one instance per zone. Idle zones are
    /// omitted.
    fn shares(client_zone: &str, capacities: &[(&'static str, u32)]) -> Vec<(&'static str, u32)> {
        let members = capacities.iter().map(|&(zone, capacity)| Member {
            address: ([127, 0, 0, 1], 80).into(),
            has_hostname: false,
            group: "v1",
            id: None,
            zone,
            capacity,
            step: None,
            weight: capacity * 10,
        });
        let zones = capacities.iter().map(|(zone, _)| *zone).collect();
        let tiers = tiers(members.collect(), client_zone, &zones);
        assert_eq!(tiers[0].len() + tiers[1].len(), capacities.len());
        let sum: u32 = tiers[0].iter().map(|member| member.weight).sum();
        let share = |member: &Member<'static>| (member.zone, (member.weight * 100 + sum / 2) / sum);
        tiers[0].iter().map(share).collect()
    }

    #[test]
    fn traffic_stays_in_zone_up_to_capacity() {
        assert_eq!(shares("a", &[("a", 100), ("b", 100)]), [("a", 100)]);
        assert_eq!(shares("a", &[("a", 300), ("b", 100)]), [("a", 100)]);
        let small = [("a", 100), ("b", 300)];
        assert_eq!(shares("a", &small), [("a", 50), ("b", 50)]);
        let one_has_excess = [("a", 20), ("b", 100), ("c", 180)];
        assert_eq!(shares("a", &one_has_excess), [("a", 20), ("c", 80)]);
        assert_eq!(shares("elsewhere", &small), [("b", 100)]);
    }
}
