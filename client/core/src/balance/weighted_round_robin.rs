//! Weighted round robin, used both across groups and across a group's endpoints.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rand::{Rng, RngExt};

/// Target limit on turns per round. Weights that add up to more are scaled down and rounded.
const TURNS_MAX: u64 = 16_384;

/// Minimum turns in a randomized round, so that the pattern doesn't repeat too soon.
const RANDOM_TURNS_MIN: u64 = 2_048;

/// A group or endpoint that receives traffic in proportion to its weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WeightedItem {
    /// Hash of the group name or instance ID, stable across processes.
    pub(crate) id_hash: u64,
    pub(crate) weight: u32,
}

/// How turns are arranged within a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    /// Each item's turns are evenly spaced.
    Even,
    /// Each item's turns are spread across the round with random jitter. Without jitter, a caller
    /// with a repeating request pattern could send every request of one kind to the same group.
    Random,
}

/// A repeating schedule that gives each item turns in proportion to its weight.
///
/// Each process starts at a random offset, so the weights also hold across many processes that each
/// send only a few requests.
///
/// With `n` items, an item's turn count always stays within `2 * (n - 1)` of its ideal count, or
/// half that with [`Order::Even`].
#[derive(Debug)]
pub(crate) struct WeightedRoundRobin {
    items: Box<[WeightedItem]>,
    /// The schedule, as indexes into `items`.
    round: Box<[u32]>,
    next: AtomicUsize,
}

impl WeightedRoundRobin {
    /// Returns the schedule in `current`, rebuilding it first if the items have changed.
    ///
    /// A reused schedule continues where it left off. Weights must be nonzero.
    pub(crate) fn reuse_or_rebuild(
        current: &mut Option<Arc<Self>>,
        items: Vec<WeightedItem>,
        order: Order,
        rng: &mut impl Rng,
    ) -> Arc<Self> {
        match current {
            Some(current) if *current.items == *items => Arc::clone(current),
            _ => Arc::clone(current.insert(Arc::new(Self::new(items, order, rng)))),
        }
    }

    fn new(items: Vec<WeightedItem>, order: Order, rng: &mut impl Rng) -> Self {
        let mut turns = turn_counts(&items);
        let round = match order {
            Order::Even => build_schedule(&turns, || 0.5),
            Order::Random => {
                let total: u64 = turns.iter().sum();
                let times = RANDOM_TURNS_MIN.div_ceil(total.max(1));
                for item_turns in &mut turns {
                    *item_turns *= times;
                }
                build_schedule(&turns, || rng.random())
            }
        };

        let start = rng.random_range(0..round.len().max(1));
        Self {
            items: items.into(),
            round,
            next: AtomicUsize::new(start),
        }
    }

    /// Returns the next item's index, or `None` if there are no items.
    pub(crate) fn next(&self) -> Option<usize> {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let item = self.round.get(turn.checked_rem(self.round.len())?)?;
        Some(*item as usize)
    }

    /// Returns the item's share of turns, from 0 to 1.
    pub(crate) fn share(&self, item: usize) -> f64 {
        let weight = |entry: &WeightedItem| f64::from(entry.weight);
        let total_weight: f64 = self.items.iter().map(weight).sum();
        self.items
            .get(item)
            .map_or(0.0, |entry| weight(entry) / total_weight)
    }
}

/// Converts weights to turn counts by reducing them to lowest terms, or by scaling them down if the
/// round would still be too long.
fn turn_counts(items: &[WeightedItem]) -> Vec<u64> {
    let weights = || items.iter().map(|item| u64::from(item.weight).max(1));
    let divisor = weights().fold(0, greatest_common_divisor).max(1);
    let total: u64 = weights().sum();
    if total / divisor <= TURNS_MAX {
        return weights().map(|weight| weight / divisor).collect();
    }

    let rounded = |weight: u64| ((weight * TURNS_MAX + total / 2) / total).max(1);
    weights().map(rounded).collect()
}

fn greatest_common_divisor(a: u64, b: u64) -> u64 {
    if b == 0 {
        a
    } else {
        greatest_common_divisor(b, a % b)
    }
}

/// Interleaves the items' turns into one round.
///
/// An item with `n` turns gets one in each of `n` equal segments of the round. `position` returns
/// the turn's offset within its segment, from 0 to 1.
fn build_schedule(turns: &[u64], mut position: impl FnMut() -> f64) -> Box<[u32]> {
    let mut order: Vec<(f64, u32)> = Vec::new();
    for (item, turns) in (0..).zip(turns) {
        order.extend((0..*turns).map(|turn| ((turn as f64 + position()) / *turns as f64, item)));
    }

    order.sort_by(|(one, _), (other, _)| one.total_cmp(other));
    order.into_iter().map(|(_, item)| item).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    fn round_robin(weights: &[u32], order: Order, rng: &mut SmallRng) -> WeightedRoundRobin {
        let items = weights.iter().zip(0..).map(|(weight, id)| WeightedItem {
            id_hash: id,
            weight: *weight,
        });
        WeightedRoundRobin::new(items.collect(), order, rng)
    }

    /// Returns the furthest that any item's turn count drifts from its ideal count over `turns`
    /// turns.
    fn largest_difference(weights: &[u32], order: Order, seed: u64, turns: usize) -> f64 {
        let round_robin = round_robin(weights, order, &mut SmallRng::seed_from_u64(seed));
        let total: f64 = weights.iter().map(|weight| f64::from(*weight)).sum();
        let mut counts = vec![0.0; weights.len()];
        let mut largest = 0.0_f64;
        for n in 1..=turns {
            counts[round_robin.next().unwrap()] += 1.0;
            for (count, weight) in counts.iter().zip(weights) {
                largest = largest.max((count - n as f64 * f64::from(*weight) / total).abs());
            }
        }
        largest
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn two_items_are_within_two_turns_of_their_shares(weight in 1_u32..10_000, seed: u64) {
            for (order, bound) in [(Order::Even, 1.0), (Order::Random, 2.0)] {
                let difference = largest_difference(&[10_000 - weight, weight], order, seed, 15_000);
                prop_assert!(difference <= bound + 1e-9, "{order:?}: {difference}");
            }
        }

        #[test]
        fn more_items_are_within_a_few_turns_of_their_shares(
            weights in prop::collection::vec(1_u32..3_000, 3..=6), seed: u64,
        ) {
            let bound = weights.len() as f64 - 1.0;
            for (order, bound) in [(Order::Even, bound), (Order::Random, 2.0 * bound)] {
                let difference = largest_difference(&weights, order, seed, 5_000);
                prop_assert!(difference < bound, "{order:?}: {difference}");
            }
        }
    }

    #[test]
    fn alternating_request_kinds_reach_every_group() {
        for weight in [1, 10, 25, 50] {
            let mut rng = SmallRng::seed_from_u64(1);
            let round_robin = round_robin(&[100 - weight, weight], Order::Random, &mut rng);
            let mut kinds = [0.0; 2];
            for call in 0..20_000 {
                kinds[call % 2] += f64::from(u8::from(round_robin.next() == Some(1)));
            }
            let fraction = kinds[0] / (kinds[0] + kinds[1]);
            assert!((0.25..0.75).contains(&fraction), "{weight}%: {fraction}");
        }
    }

    #[test]
    fn short_lived_processes_follow_the_weights_in_aggregate() {
        let mut rng = SmallRng::seed_from_u64(1);
        let weights = [9_800, 100, 100];
        let mut counts = [0_u32; 3];
        for _ in 0..10_000 {
            let round_robin = round_robin(&weights, Order::Random, &mut rng);
            (0..2).for_each(|_| counts[round_robin.next().unwrap()] += 1);
        }
        assert!(counts[1..].iter().all(|count| (140..260).contains(count)));
    }

    #[test]
    fn schedule_continues_while_items_are_unchanged() {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut current = None;
        let mut counts = [0_u32; 10];
        for _ in 0..10 {
            let items = (0..10)
                .map(|id| WeightedItem {
                    id_hash: id,
                    weight: 100,
                })
                .collect();
            let round_robin =
                WeightedRoundRobin::reuse_or_rebuild(&mut current, items, Order::Even, &mut rng);
            (0..3).for_each(|_| counts[round_robin.next().unwrap()] += 1);
        }
        assert_eq!(counts, [3; 10]);
        let none =
            WeightedRoundRobin::reuse_or_rebuild(&mut current, Vec::new(), Order::Even, &mut rng);
        assert_eq!(none.next(), None);
    }

    #[test]
    fn large_service_has_a_round_of_bounded_length() {
        let weights: Vec<u32> = (0..20_000).map(|number| 1 + number % 977).collect();
        let round_robin = round_robin(&weights, Order::Even, &mut SmallRng::seed_from_u64(1));
        assert!(round_robin.round.len() <= 2 * TURNS_MAX as usize + 20_000);
    }
}
