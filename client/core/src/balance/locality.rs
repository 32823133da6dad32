//! Divides the endpoints of a group into three parts: the caller's zone, zones with spare capacity,
//! and the rest.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use rand::distr::Distribution;
use rand::distr::weighted::WeightedIndex;
use rand::{Rng, RngExt};

use crate::balance::fallback::Candidate;
use crate::balance::weighted_round_robin::{Order, WeightedRoundRobin};
use crate::balance::zone_split::ZoneSplit;

/// Fractional weights become whole numbers. The largest weight becomes this number.
const WEIGHT_SCALE: f64 = 1_000.0;

/// Endpoints of a group that share calls by weight.
#[derive(Debug)]
pub(crate) struct Tier {
    /// The positions of the endpoints in the group.
    endpoints: Range<usize>,
    /// Draws an endpoint by weight. `None` if there are no endpoints.
    weights: Option<WeightedIndex<u64>>,
    /// The turns of the endpoints. `None` unless the policy is round robin.
    round_robin: Option<Arc<WeightedRoundRobin>>,
}

/// How the endpoints of a group share its calls. Local endpoints come first, then the endpoints
/// that take spillover.
#[derive(Debug)]
pub(crate) struct LocalityWeights {
    pub(crate) local: Vec<u32>,
    pub(crate) spillover: Vec<u32>,
    /// The share of calls that the local endpoints take, from 0 to 1.
    pub(crate) local_share: f64,
}

// === impl Tier ===

impl Tier {
    /// `endpoints` has the id hash and weight of each endpoint.
    pub(crate) fn new(
        first: usize,
        endpoints: Vec<(u64, u32)>,
        round_robin: Option<&mut Option<Arc<WeightedRoundRobin>>>,
        rng: &mut impl Rng,
    ) -> Self {
        let weights = endpoints.iter().map(|(_, weight)| u64::from(*weight));
        Self {
            endpoints: first..first + endpoints.len(),
            weights: WeightedIndex::new(weights).ok(),
            round_robin: round_robin.map(|current| {
                WeightedRoundRobin::reuse_or_rebuild(current, endpoints, Order::Even, rng)
            }),
        }
    }

    pub(crate) fn contains(&self, endpoint: usize) -> bool {
        self.endpoints.contains(&endpoint)
    }

    pub(crate) fn is_round_robin(&self) -> bool {
        self.round_robin.is_some()
    }

    /// The endpoint that has the next turn.
    pub(crate) fn next_turn(&self) -> Option<usize> {
        Some(self.endpoints.start + self.round_robin.as_ref()?.next()?)
    }

    /// Draws two endpoints by weight. They differ if there are at least two.
    pub(crate) fn sample_two(&self, rng: &mut impl Rng) -> Option<(usize, usize)> {
        let weights = self.weights.as_ref()?;
        let count = self.endpoints.len();
        let first = weights.sample(rng);
        let second = match weights.sample(rng) {
            same if same == first && count > 1 => (first + rng.random_range(1..count)) % count,
            other => other,
        };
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

    /// Returns the weights for a caller in `zone`. `registered` has the zones of all endpoints of
    /// the group. Sorts `endpoints`.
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

        // A tier is a range of positions. So the local endpoints must come first, and the
        // endpoints that take spillover next.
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
