//! Splits a group's endpoints into tiers for zone-aware routing: the caller's zone, zones with
//! spare capacity, and the rest.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use rand::distr::Distribution;
use rand::distr::weighted::WeightedIndex;
use rand::{Rng, RngExt};

use crate::balance::fallback::Candidate;
use crate::balance::weighted_round_robin::{Order, WeightedItem, WeightedRoundRobin};
use crate::balance::zone_split::ZoneSplit;
use crate::policy::Balancing;

/// Spillover weights are scaled so that the largest has this value, then rounded to integers.
const WEIGHT_SCALE: f64 = 1_000.0;

/// A range of a group's endpoints that share traffic by weight.
#[derive(Debug)]
pub(crate) struct Tier {
    /// Indexes into the group's endpoints.
    endpoints: Range<usize>,
    /// Distribution for weighted random picks, or `None` if the tier is empty.
    weights: Option<WeightedIndex<u64>>,
    /// Only set when the balancing policy is round robin.
    round_robin: Option<Arc<WeightedRoundRobin>>,
}

/// Per-endpoint weights for a group's local and spillover tiers, in endpoint order.
#[derive(Debug)]
pub(crate) struct LocalityWeights {
    pub(crate) local: Vec<u32>,
    pub(crate) spillover: Vec<u32>,
    /// Fraction of traffic sent to the local tier, from 0 to 1.
    pub(crate) local_share: f64,
}

// === impl Tier ===

impl Tier {
    /// Creates a tier whose endpoints start at index `first` in the group's endpoint list.
    ///
    /// `schedule` holds the previous picker's round-robin schedule. If `balancing` is round robin,
    /// the tier continues that schedule, or replaces it if the endpoints have changed.
    pub(crate) fn new(
        first: usize,
        endpoints: Vec<WeightedItem>,
        balancing: Balancing,
        schedule: &mut Option<Arc<WeightedRoundRobin>>,
        rng: &mut impl Rng,
    ) -> Self {
        let weights = endpoints.iter().map(|endpoint| u64::from(endpoint.weight));
        Self {
            endpoints: first..first + endpoints.len(),
            weights: WeightedIndex::new(weights).ok(),
            round_robin: match balancing {
                Balancing::RoundRobin => Some(WeightedRoundRobin::reuse_or_rebuild(
                    schedule,
                    endpoints,
                    Order::Even,
                    rng,
                )),
                Balancing::LeastLoaded | Balancing::ConsistentHash => None,
            },
        }
    }

    pub(crate) fn contains(&self, endpoint: usize) -> bool {
        self.endpoints.contains(&endpoint)
    }

    pub(crate) fn is_round_robin(&self) -> bool {
        self.round_robin.is_some()
    }

    /// Returns the index of the next endpoint in round-robin order.
    pub(crate) fn next_turn(&self) -> Option<usize> {
        Some(self.endpoints.start + self.round_robin.as_ref()?.next()?)
    }

    /// Samples two endpoints by weight. They are distinct unless the tier has only one.
    pub(crate) fn sample_two(&self, rng: &mut impl Rng) -> Option<(usize, usize)> {
        let weights = self.weights.as_ref()?;
        let count = self.endpoints.len();
        let first = weights.sample(rng);
        let mut second = weights.sample(rng);
        if second == first && count > 1 {
            second = (first + rng.random_range(1..count)) % count;
        }
        Some((self.endpoints.start + first, self.endpoints.start + second))
    }
}

// === impl LocalityWeights ===

impl LocalityWeights {
    /// Returns weights that ignore zones.
    pub(crate) fn by_capacity<T>(endpoints: &[(usize, Candidate<T>)]) -> Self {
        Self {
            local: endpoints
                .iter()
                .map(|(_, candidate)| candidate.capacity)
                .collect(),
            spillover: Vec::new(),
            local_share: 1.0,
        }
    }

    /// Returns the weights for a caller in `zone`, and sorts `endpoints` by tier.
    ///
    /// `registered` yields the zone of every endpoint in the group, including those out of
    /// rotation.
    pub(crate) fn by_zone<T>(
        zone: &str,
        registered: impl Iterator<Item = Arc<str>>,
        endpoints: &mut [(usize, Candidate<T>)],
    ) -> Self {
        let mut capacities: BTreeMap<Arc<str>, u64> = registered.map(|zone| (zone, 0)).collect();
        for (_, candidate) in endpoints.iter() {
            *capacities.entry(Arc::clone(&candidate.zone)).or_default() +=
                u64::from(candidate.capacity);
        }
        let split = ZoneSplit::new(zone, &capacities);

        let is_local = |candidate: &Candidate<T>| *candidate.zone == *zone;
        let weight =
            |candidate: &Candidate<T>| split.spillover_weight(&candidate.zone, candidate.capacity);

        // Tiers are contiguous index ranges, so sort local endpoints first, followed by spillover.
        endpoints
            .sort_by_key(|(_, candidate)| Reverse((is_local(candidate), weight(candidate) > 0.0)));

        let local: Vec<u32> = endpoints
            .iter()
            .filter(|(_, candidate)| is_local(candidate))
            .map(|(_, candidate)| candidate.capacity)
            .collect();
        let spillover: Vec<f64> = endpoints[local.len()..]
            .iter()
            .map(|(_, candidate)| weight(candidate))
            .filter(|weight| *weight > 0.0)
            .collect();

        let largest = spillover.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
        let rounded = |weight: &f64| (weight / largest * WEIGHT_SCALE).round().max(1.0) as u32;
        Self {
            local_share: if local.is_empty() { 0.0 } else { split.local },
            spillover: spillover.iter().map(rounded).collect(),
            local,
        }
    }
}
