//! Chooses which of a large group's endpoints this caller connects to.
//!
//! Each caller ranks endpoints by hashing its own ID with theirs, and takes the highest-ranked live
//! ones. Adding or removing an endpoint changes at most one member of each subset. This is
//! rendezvous hashing (Thaler and Ravishankar, "Using name-based mappings to increase hit rates",
//! 1998).

use std::cmp::Reverse;
use std::sync::Arc;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Ranks endpoints for one caller.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SubsetSelector {
    seed: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Health {
    /// Ready, and not known to be disconnected.
    Alive,
    /// Unreachable or draining, so it doesn't use up a connection.
    NotConnected,
    /// Suspect or retained.
    LastResort,
    /// Still starting.
    NotServing,
}

impl SubsetSelector {
    pub(crate) fn new(caller_id: &str) -> Self {
        Self {
            seed: xxh3_64(caller_id.as_bytes()),
        }
    }

    /// Selects endpoints in rank order until `size` live endpoints are found.
    ///
    /// Any disconnected endpoint reached before then is also selected, so that it can rejoin the
    /// subset when it reconnects.
    ///
    /// Endpoints that aren't ready still need a connection. If there are fewer than `size` live
    /// endpoints, unready endpoints take the unused slots. Any further connections are deducted
    /// from `spare`.
    pub(crate) fn select(
        self,
        size: usize,
        spare: &mut usize,
        endpoints: &[(&Arc<str>, Health)],
    ) -> Vec<bool> {
        let hash_at = |position: usize| {
            let (id, _) = endpoints[position];
            xxh3_64_with_seed(id.as_bytes(), self.seed)
        };
        let mut ranked: Vec<usize> = (0..endpoints.len()).collect();
        ranked.sort_by_cached_key(|position| (Reverse(hash_at(*position)), *position));

        let mut selected = vec![false; endpoints.len()];
        let mut free_slots = size;
        let mut not_ready = Vec::new();
        for position in ranked {
            if free_slots == 0 {
                break;
            }
            let (_, health) = endpoints[position];
            match health {
                Health::Alive => {
                    selected[position] = true;
                    free_slots -= 1;
                }
                Health::NotConnected => selected[position] = true,
                Health::LastResort | Health::NotServing => not_ready.push((position, health)),
            }
        }

        // When connections are scarce, prefer last-resort endpoints to ones that can't serve at
        // all. The stable sort preserves rank order within each kind.
        not_ready.sort_by_key(|(_, health)| *health == Health::NotServing);
        not_ready.truncate(free_slots.saturating_add(*spare));
        *spare -= not_ready.len().saturating_sub(free_slots);
        for (position, _) in not_ready {
            selected[position] = true;
        }

        selected
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn ids(count: usize) -> Vec<Arc<str>> {
        (0..count).map(|n| format!("i-{n:05}").into()).collect()
    }

    fn subset(caller: usize, size: usize, ids: &[Arc<str>], dead: &[usize]) -> Vec<usize> {
        let instances: Vec<(&Arc<str>, Health)> = ids
            .iter()
            .enumerate()
            .map(|(n, id)| {
                if dead.contains(&n) {
                    (id, Health::NotConnected)
                } else {
                    (id, Health::Alive)
                }
            })
            .collect();
        let selected =
            SubsetSelector::new(&format!("caller-{caller}")).select(size, &mut 0, &instances);
        (0..ids.len()).filter(|n| selected[*n]).collect()
    }

    #[test]
    fn callers_spread_over_all_endpoints() {
        let ids = ids(1_000);
        let mut caller_counts = vec![0_u32; 1_000];
        for caller in 0..1_000 {
            let subset = subset(caller, 20, &ids, &[]);
            assert_eq!(subset.len(), 20);
            for instance in subset {
                caller_counts[instance] += 1;
            }
        }
        let (least, most) = (caller_counts.iter().min(), caller_counts.iter().max());
        assert!(
            least >= Some(&5) && most <= Some(&40),
            "{least:?} to {most:?} callers, 20 on average"
        );
    }

    #[test]
    fn removing_an_endpoint_changes_at_most_one_member_per_subset() {
        let before = ids(1_000);
        let mut moved = 0;
        for caller in 0..1_000 {
            let was = subset(caller, 20, &before, &[]);
            let is = subset(caller, 20, &before[..999], &[]);
            let gone = was.iter().filter(|n| !is.contains(n)).count();
            let new = is.iter().filter(|n| !was.contains(n)).count();
            assert_eq!(gone, new);
            assert!(gone <= 1);
            moved += gone;
        }
        assert!((5..=40).contains(&moved), "{moved} of 20,000 connections");
    }

    #[test]
    fn endpoints_that_are_not_ready_get_only_free_connections() {
        let ids = ids(1_000);
        let health = |n: usize| match n {
            0..5 => Health::Alive,
            5..15 => Health::LastResort,
            _ => Health::NotServing,
        };
        let all = ids.iter().enumerate();
        let all: Vec<_> = all.map(|(n, id)| (id, health(n))).collect();
        let mut spare = 7;
        let selected = SubsetSelector::new("caller").select(20, &mut spare, &all);
        assert_eq!(
            selected.iter().filter(|is_selected| **is_selected).count(),
            27
        );
        assert_eq!((&selected[..15], spare), (&[true; 15][..], 0));
    }

    proptest! {
        #[test]
        fn dead_endpoints_are_replaced_and_the_others_stay(
            caller in 0..1_000_usize,
            size in 1..30_usize,
            count in 1..200_usize,
            dead in prop::collection::hash_set(0..200_usize, 0..20),
        ) {
            let ids = ids(count);
            let dead: Vec<usize> = dead.into_iter().collect();
            let healthy = subset(caller, size, &ids, &[]);
            let now = subset(caller, size, &ids, &dead);
            prop_assert!(healthy.iter().all(|n| now.contains(n)));
            let alive_now = now.iter().filter(|n| !dead.contains(n)).count();
            let alive = (0..count).filter(|n| !dead.contains(n)).count();
            prop_assert_eq!(alive_now, size.min(alive));
        }
    }
}
