//! Maglev consistent hashing, which maps keys to endpoints. When the endpoints change, few keys
//! move.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use crate::balance::weighted_round_robin::WeightedItem;

/// Available table sizes. They are prime so that any step size visits every slot.
///
/// Groups of up to 655 endpoints get at least 100 slots per endpoint, which keeps their shares
/// within about 1% of each other. Larger groups use the largest table (128 KiB), where 10,000
/// endpoints get six or seven slots each.
const SIZES: [u32; 8] = [251, 503, 1_009, 4_093, 8_191, 16_381, 32_749, 65_537];
const SLOTS_PER_ENDPOINT: usize = 100;

/// Maximum endpoints per table, well above the limit of 20,000 per service. A larger group would
/// get an empty table.
const ENDPOINTS_MAX: usize = u16::MAX as usize;

/// Probe budget per slot when filling a table. Once it runs out, free slots are assigned
/// sequentially.
///
/// Random IDs need about 11 probes per slot, but IDs crafted to collide could need thousands.
const PROBES_PER_SLOT_MAX: u32 = 32;

/// A Maglev lookup table.
///
/// Each endpoint ranks the slots in its own order, and endpoints take turns claiming free slots in
/// proportion to their capacity. The same endpoints produce the same table in every process.
///
/// See D. E. Eisenbud et al., "Maglev: a fast and reliable software network load balancer", NSDI
/// 2016, section 3.4.
#[derive(Debug)]
pub(crate) struct Table {
    /// The endpoints, weighted by capacity.
    endpoints: Box<[WeightedItem]>,
    /// Each slot's owner, as an index into `endpoints`.
    slots: Box<[u16]>,
}

/// A cursor over the slots, in one endpoint's order of preference.
struct Preference {
    next: u32,
    step: u32,
}

/// An endpoint's claim to its next slot. Claims are ordered by total cost, then by endpoint.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    /// The cost of the endpoint's slots, including the one being claimed.
    total_cost: u64,
    endpoint: usize,
    cost_per_slot: u64,
}

impl Table {
    /// Returns the table in `current`, rebuilding it first if the endpoints have changed.
    ///
    /// Weights must be nonzero.
    pub(crate) fn reuse_or_rebuild(
        current: &mut Option<Arc<Self>>,
        endpoints: Vec<WeightedItem>,
    ) -> Arc<Self> {
        match current {
            Some(current) if *current.endpoints == *endpoints => Arc::clone(current),
            _ => Arc::clone(current.insert(Arc::new(Self::new(endpoints)))),
        }
    }

    fn new(endpoints: Vec<WeightedItem>) -> Self {
        let fits = !endpoints.is_empty() && endpoints.len() <= ENDPOINTS_MAX;
        Self {
            slots: if fits {
                fill(&endpoints)
            } else {
                Box::default()
            },
            endpoints: endpoints.into(),
        }
    }

    /// Returns endpoint indexes in order of preference for a key's `hash`. Indexes may repeat.
    pub(crate) fn preferences(&self, hash: u64) -> impl Iterator<Item = usize> {
        let count = self.slots.len();
        // Map the hash onto `0..count` with a multiply and shift, which avoids a division.
        let first = ((u128::from(hash) * count as u128) >> 64) as usize;
        (0..count).map(move |offset| {
            let slot = first + offset;
            let slot = if slot < count { slot } else { slot - count };
            usize::from(self.slots[slot])
        })
    }
}

/// Builds the table's slots, each holding an index into `endpoints`.
fn fill(endpoints: &[WeightedItem]) -> Box<[u16]> {
    const FREE: u16 = u16::MAX;
    /// Fixed-point scale. Claiming a slot costs an endpoint `COST_SCALE / capacity`.
    const COST_SCALE: u64 = 1 << 40;

    let wanted = endpoints.len() * SLOTS_PER_ENDPOINT;
    let fitting = SIZES.iter().find(|size| **size as usize >= wanted);
    let size = fitting.copied().unwrap_or(SIZES[SIZES.len() - 1]);

    let mut preferences: Vec<Preference> = endpoints
        .iter()
        .map(|endpoint| Preference {
            next: (endpoint.id_hash as u32) % size,
            step: ((endpoint.id_hash >> 32) as u32) % (size - 1) + 1,
        })
        .collect();

    // The endpoint with the fewest slots relative to its capacity claims the next one.
    let mut claims: BinaryHeap<_> = endpoints
        .iter()
        .enumerate()
        .map(|(position, endpoint)| {
            let cost = COST_SCALE / u64::from(endpoint.weight.max(1));
            Reverse(Claim {
                total_cost: cost,
                endpoint: position,
                cost_per_slot: cost,
            })
        })
        .collect();

    let mut slots = vec![FREE; size as usize];
    let mut probes_left = PROBES_PER_SLOT_MAX * size;
    let mut in_order = 0..size as usize;
    for _ in 0..size {
        let Some(Reverse(mut claim)) = claims.pop() else {
            break;
        };

        let preference = &mut preferences[claim.endpoint];
        while slots[preference.next as usize] != FREE && probes_left > 0 {
            preference.advance(size);
            probes_left -= 1;
        }
        let slot = match probes_left {
            0 => in_order.find(|slot| slots[*slot] == FREE).unwrap_or(0),
            _ => preference.next as usize,
        };

        slots[slot] = claim.endpoint as u16;
        claim.total_cost += claim.cost_per_slot;
        claims.push(Reverse(claim));
    }

    slots.into()
}

impl Preference {
    fn advance(&mut self, size: u32) {
        self.next += self.step;
        if self.next >= size {
            self.next -= size;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xxhash_rust::xxh3::xxh3_64;

    fn endpoints(numbers: impl Iterator<Item = usize>) -> Vec<WeightedItem> {
        numbers
            .map(|number| WeightedItem {
                id_hash: xxh3_64(format!("i{number}").as_bytes()),
                weight: 100,
            })
            .collect()
    }

    fn first(table: &Table, key: u64) -> WeightedItem {
        let hash = xxh3_64(&key.to_le_bytes());
        table.endpoints[table.preferences(hash).next().unwrap()]
    }

    #[test]
    fn endpoints_with_equal_preferences_get_equal_shares() {
        let endpoint = WeightedItem {
            id_hash: 7,
            weight: 100,
        };
        let table = Table::new(vec![endpoint; 20_000]);
        let mut counts = vec![0; 20_000];
        table
            .preferences(0)
            .for_each(|position| counts[position] += 1);
        assert!(counts.iter().all(|count| (3..=4).contains(count)));
    }

    #[test]
    fn slots_are_proportional_to_capacity() {
        let mut uneven = endpoints(0..50);
        uneven[7].weight = 300;
        let table = Table::new(uneven.clone());
        let mut counts = [0_u32; 50];
        for slot in &table.slots {
            counts[usize::from(*slot)] += 1;
        }
        let fair = table.slots.len() as u32 / 52;
        for (position, count) in counts.iter().enumerate() {
            let due = if position == 7 { 3 * fair } else { fair };
            assert!(count.abs_diff(due) <= 3, "{position}: {count}, not {due}");
        }
    }

    #[test]
    fn removing_an_endpoint_remaps_few_other_keys() {
        for count in [5, 100, 1_000] {
            let all = Table::new(endpoints(0..count));
            let fewer = Table::new(endpoints((0..count).filter(|number| *number != 3)));
            let gone = all.endpoints[3];
            let moved = (0..20_000)
                .filter(|key| first(&all, *key) != gone && first(&all, *key) != first(&fewer, *key))
                .count();
            assert!(
                moved < 20_000 / 15,
                "{moved} of 20000 keys moved with {count} endpoints"
            );
        }
    }

    #[test]
    fn each_key_prefers_all_endpoints_in_some_order() {
        let table = Table::new(endpoints(0..20));
        for key in 0..100 {
            let mut seen: Vec<usize> = table.preferences(key << 57).collect();
            seen.sort_unstable();
            seen.dedup();
            assert_eq!(seen.len(), 20);
        }
        assert_eq!(Table::new(Vec::new()).preferences(5).next(), None);
    }

    #[test]
    fn largest_service_has_a_table() {
        let table = Table::new(endpoints(0..20_000));
        assert_eq!(table.slots.len(), 65_537);
        let mut counts = vec![0_u32; 20_000];
        for slot in &table.slots {
            counts[usize::from(*slot)] += 1;
        }
        assert!(counts.iter().all(|count| (3..=4).contains(count)));
    }
}
