//! Converts weights to round-robin slots.
//!
//! Eureka clients add an instance to the rotation once for each name in its `vipAddress`, so
//! repeating the name increases the instance's share of traffic.

/// The number of slots to aim for, which keeps shares accurate to about 0.17 percentage points.
const TARGET_SLOTS: f64 = 300.0;

/// Upper bound on the target slot count, enough to represent a 0.1% share. Smaller shares still get
/// one slot.
const TARGET_SLOTS_MAX: f64 = 1_000.0;

/// Extra slots allowed per instance, which bounds the total when capacities vary widely.
const PER_INSTANCE_MAX: f64 = 10.0;

/// A group's weight and the capacity of each of its instances.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) weight: u32,
    pub(super) capacities: Vec<u32>,
}

/// Returns the number of slots for each instance of each group.
///
/// Weights must be nonzero. In the highest-weighted group, slots are proportional to capacity.
/// Instances in other groups may get no slots at all.
pub(super) fn allocate(groups: &[Group]) -> Vec<Vec<usize>> {
    let total_weight: f64 = groups.iter().map(|group| f64::from(group.weight)).sum();
    let shares = |Group { weight, capacities }: &Group| -> Vec<f64> {
        let sum: f64 = capacities.iter().copied().map(f64::from).sum();
        capacities
            .iter()
            .map(|capacity| f64::from(*capacity) / sum * f64::from(*weight) / total_weight)
            .collect()
    };

    let Some(largest) = groups
        .iter()
        .max_by_key(|group| (group.weight, group.capacities.len()))
    else {
        return Vec::new();
    };

    let all_shares: Vec<Vec<f64>> = groups.iter().map(shares).collect();
    let target_slots = groups
        .iter()
        .map(|group| total_weight / f64::from(group.weight))
        .fold(TARGET_SLOTS, f64::max)
        .min(TARGET_SLOTS_MAX);

    // Grow the total number of slots in steps. Each step is just large enough to give one more slot
    // to the smallest instance in the highest-weighted group.
    let smallest_share = shares(largest).into_iter().fold(1.0, f64::min);
    let instances = all_shares.iter().flatten().count();
    let step = f64::min(
        1.0 / smallest_share,
        target_slots + PER_INSTANCE_MAX * instances as f64,
    );

    let is_exact = |total: f64| {
        all_shares
            .iter()
            .flatten()
            .map(|share| share * total)
            .all(|slots| slots > 0.5 && (slots - slots.round()).abs() < 1e-6)
    };

    let mut total = step;
    while total.round() < target_slots && !is_exact(total) {
        total += step;
    }
    all_shares
        .iter()
        .map(|shares| shares_to_slots(shares, total))
        .collect()
}

/// Converts a group's instance shares to slots, rounding the running total so that errors don't
/// accumulate.
fn shares_to_slots(shares: &[f64], total: f64) -> Vec<usize> {
    let mut slots = Vec::with_capacity(shares.len());
    let mut sum: f64 = 0.0;
    let mut allocated = 0;
    for share in shares {
        sum += share * total;
        let up_to = (sum.round() as usize).max(1);
        slots.push(up_to - allocated);
        allocated = up_to;
    }
    slots
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn group(weight: u32, capacities: Vec<u32>) -> Group {
        Group { weight, capacities }
    }

    #[test]
    fn common_shares_are_exact_with_few_slots() {
        for (share, expected) in [(100, [1, 99]), (500, [1, 19]), (5_000, [1, 1])] {
            let groups = [share, 10_000 - share].map(|weight| group(weight, vec![100; 3]));
            assert_eq!(allocate(&groups), expected.map(|slots| vec![slots; 3]));
        }
    }

    #[test]
    fn small_canary_leaves_no_instance_of_a_large_release_idle() {
        assert_eq!(
            allocate(&[group(500, vec![100]), group(9_500, vec![100; 1_900])]),
            [vec![100], vec![1; 1_900]]
        );
    }

    proptest! {
        #[test]
        fn each_group_gets_its_share(groups in vec((1..10_000_u32, vec(1..10_000_u32, 1..50)), 1..4)) {
            let groups = Vec::from_iter(groups.into_iter().map(|(weight, capacities)| group(weight, capacities)));
            let slots = Vec::from_iter(allocate(&groups).iter().map(|slots| slots.iter().sum::<usize>() as f64));
            let (total, total_weight) = (slots.iter().sum::<f64>(), groups.iter().map(|group| group.weight).sum::<u32>());
            prop_assert!(total < 3_000.0);
            for (slots, Group { weight, .. }) in slots.iter().zip(&groups) {
                prop_assert!(*slots >= 1.0);
                prop_assert!((slots / total - f64::from(*weight) / f64::from(total_weight)).abs() < 0.004);
            }
        }
    }
}
