//! Turns weights into slots of a round robin (pure).
//!
//! Eureka's client gives an instance one slot for each name in its `vipAddress`.

/// With this many slots, the error of a share is about 0.17 points at most.
const TARGET_SLOTS: f64 = 300.0;

/// This many slots are enough for shares down to 0.1 %. A smaller share still gets one slot.
const TARGET_SLOTS_MAX: f64 = 1_000.0;

/// Bounds the slots if capacities differ much.
const PER_INSTANCE_MAX: f64 = 10.0;

/// The slots of each instance. Each group has a weight above 0, and the capacities of its
/// instances.
///
/// The instances of the group with most weight all get the same slots for their capacity. An
/// instance of another group may get none.
pub(super) fn allocate(groups: &[(u32, Vec<u32>)]) -> Vec<Vec<usize>> {
    let total_weight: f64 = groups.iter().map(|(weight, _)| f64::from(*weight)).sum();
    let shares = |(weight, capacities): &(u32, Vec<u32>)| -> Vec<f64> {
        let sum: f64 = capacities.iter().copied().map(f64::from).sum();
        capacities
            .iter()
            .map(|capacity| f64::from(*capacity) / sum * f64::from(*weight) / total_weight)
            .collect()
    };

    let Some(largest) = groups
        .iter()
        .max_by_key(|(weight, members)| (*weight, members.len()))
    else {
        return Vec::new();
    };

    let all_shares: Vec<Vec<f64>> = groups.iter().map(shares).collect();
    let target_slots = groups
        .iter()
        .map(|(weight, _)| total_weight / f64::from(*weight))
        .fold(TARGET_SLOTS, f64::max)
        .min(TARGET_SLOTS_MAX);

    // A step gives one slot to the smallest instance of the largest group.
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
        .map(|shares| divide(shares, total))
        .collect()
}

/// Rounds the cumulative shares, so that the slots of a group add up.
fn divide(shares: &[f64], total: f64) -> Vec<usize> {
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

    #[test]
    fn usual_shares_are_exact_with_few_slots() {
        for (share, expected) in [(100, [1, 99]), (500, [1, 19]), (5_000, [1, 1])] {
            let groups = [share, 10_000 - share].map(|weight| (weight, vec![100; 3]));
            assert_eq!(allocate(&groups), expected.map(|slots| vec![slots; 3]));
        }
    }

    #[test]
    fn small_canary_leaves_no_instance_of_a_large_release_idle() {
        assert_eq!(
            allocate(&[(500, vec![100]), (9_500, vec![100; 1_900])]),
            [vec![100], vec![1; 1_900]]
        );
    }

    proptest! {
        #[test]
        fn each_group_gets_its_share(groups in vec((1..10_000_u32, vec(1..10_000_u32, 1..50)), 1..4)) {
            let slots = Vec::from_iter(allocate(&groups).iter().map(|slots| slots.iter().sum::<usize>() as f64));
            let (total, total_weight) = (slots.iter().sum::<f64>(), groups.iter().map(|group| group.0).sum::<u32>());
            prop_assert!(total < 3_000.0);
            for (slots, (weight, _)) in slots.iter().zip(&groups) {
                prop_assert!(*slots >= 1.0);
                prop_assert!((slots / total - f64::from(*weight) / f64::from(total_weight)).abs() < 0.004);
            }
        }
    }
}
