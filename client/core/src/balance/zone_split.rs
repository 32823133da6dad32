//! Zone-aware routing: how much traffic stays in the caller's zone, and where the rest goes.

use std::collections::BTreeMap;
use std::sync::Arc;

/// Splits a caller's traffic to a group between its own zone and other zones.
///
/// Callers are assumed to be spread evenly, so each zone needs an equal share of the group's
/// capacity. A zone with at least that share keeps all its traffic local. A zone with less keeps
/// what it can handle, and spills the rest to other zones in proportion to their spare capacity. As
/// a result, every zone's load is proportional to its capacity.
///
/// If one zone's callers instead send `q` times the average traffic, that zone receives at most
/// `1 + q` times its proportional load.
///
/// Envoy's zone-aware routing uses the same calculation.
#[derive(Debug, Clone, PartialEq)]
pub struct ZoneSplit {
    /// Fraction of traffic that stays in the caller's zone, from 0 to 1.
    pub local: f64,
    /// Weight per unit of capacity for each other zone that has capacity to spare.
    spillover: BTreeMap<Arc<str>, f64>,
}

impl ZoneSplit {
    /// Computes the split for a caller in `local_zone`.
    ///
    /// `capacities` has an entry for every zone where the group is registered. Each value is the
    /// total capacity that the group has in rotation in that zone.
    pub fn new(local_zone: &str, capacities: &BTreeMap<Arc<str>, u64>) -> Self {
        let total: u64 = capacities.values().sum();
        let capacity = capacities.get(local_zone).copied().unwrap_or(0);
        let zones = capacities.len() + usize::from(!capacities.contains_key(local_zone));
        let fair_share = 1.0 / zones as f64;
        let fraction = |capacity: u64| capacity as f64 / total.max(1) as f64;

        let others = capacities.iter().filter(|(zone, _)| ***zone != *local_zone);
        let spillover = others.filter_map(|(zone, capacity)| {
            let spare = fraction(*capacity) - fair_share;
            (spare > f64::EPSILON).then(|| (Arc::clone(zone), spare / *capacity as f64))
        });
        let spillover: BTreeMap<_, _> = spillover.collect();

        // If this zone has exactly its fair share of capacity, all traffic stays local. Handle that
        // case separately, because the division could round to just under 1.
        let has_fair_share = capacity > 0 && spillover.is_empty();
        let local = if has_fair_share {
            1.0
        } else {
            (fraction(capacity) / fair_share).min(1.0)
        };
        Self { local, spillover }
    }

    /// Returns an endpoint's weight for traffic that leaves the caller's zone.
    ///
    /// If no zone has spare capacity, the weight is simply `capacity`.
    pub fn spillover_weight(&self, zone: &str, capacity: u32) -> f64 {
        let per_unit = if self.spillover.is_empty() {
            1.0
        } else {
            self.spillover.get(zone).copied().unwrap_or(0.0)
        };
        per_unit * f64::from(capacity)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn zones(capacities: &[u64]) -> BTreeMap<Arc<str>, u64> {
        let named = capacities.iter().enumerate();
        named
            .map(|(number, capacity)| (format!("z{number}").into(), *capacity))
            .collect()
    }

    #[test]
    fn zone_with_enough_capacity_keeps_all_its_traffic() {
        let split = ZoneSplit::new("z1", &zones(&[100, 100, 100]));
        assert!((split.local - 1.0).abs() < 1e-9);
    }

    #[test]
    fn undersized_zone_spills_excess_traffic() {
        let capacities = zones(&[20, 100, 100]);
        let split = ZoneSplit::new("z0", &capacities);
        assert!((split.local - 20.0 / 220.0 * 3.0).abs() < 1e-9);
        let difference = split.spillover_weight("z1", 100) - split.spillover_weight("z2", 100);
        assert!(difference.abs() < 1e-9);
    }

    #[test]
    fn calls_leave_a_zone_without_endpoints() {
        let split = ZoneSplit::new("elsewhere", &zones(&[100, 300]));
        assert!(split.local.abs() < 1e-9);
        assert!(split.spillover_weight("z1", 300) > split.spillover_weight("z0", 100));
    }

    proptest! {
        /// Assumes that callers are spread evenly across zones.
        #[test]
        fn zones_are_called_in_proportion_to_their_capacity(
            capacities in proptest::collection::vec(0_u64..1_000, 1..8),
        ) {
            let by_zone = zones(&capacities);
            let total: u64 = by_zone.values().sum();
            prop_assume!(total > 0);
            let callers = 1.0 / capacities.len() as f64;
            let mut called: BTreeMap<Arc<str>, f64> = BTreeMap::new();
            for local_zone in by_zone.keys() {
                let split = ZoneSplit::new(local_zone, &by_zone);
                *called.entry(Arc::clone(local_zone)).or_default() += callers * split.local;
                let total_weight: f64 = by_zone.iter().map(|(z, c)| split.spillover_weight(z, *c as u32)).sum();
                prop_assert!(total_weight > 0.0 || split.local > 1.0 - 1e-9);
                for (zone, capacity) in by_zone.iter().filter(|_| total_weight > 0.0) {
                    let fraction = split.spillover_weight(zone, *capacity as u32) / total_weight;
                    *called.entry(Arc::clone(zone)).or_default() +=
                        callers * (1.0 - split.local) * fraction;
                }
            }
            for (zone, capacity) in &by_zone {
                let due = *capacity as f64 / total as f64;
                let called = called.get(zone).copied().unwrap_or(0.0);
                prop_assert!((called - due).abs() < 1e-6, "{zone}: {called}, not {due}");
            }
        }
    }
}
