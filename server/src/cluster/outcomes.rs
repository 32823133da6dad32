//! Detects diverged state by comparing this replica's outcome hash with the hashes in its peers'
//! heartbeats.
//!
//! Unlike a log mismatch, an outcome mismatch only raises an alarm. Outcomes are most likely to
//! differ during an upgrade, when stopping a replica could cause quorum loss.

use std::sync::Arc;

use trimtab_proto::internal::v1::HeartbeatResponse;
use trimtab_registry::state::Registry;

use super::Cluster;

/// Keeps [`Cluster::diverged_peers`] up to date.
pub(super) async fn compare(cluster: Arc<Cluster>) {
    let mut table = cluster.peers.table();
    while table.changed().await.is_ok() {
        let peers = table.borrow_and_update().clone();
        let registry = cluster.raft.registry();

        let mut diverged = cluster.diverged_peers.lock();
        diverged.retain(|id| peers.contains_key(id));
        for (id, peer) in peers {
            match outcomes_match(&registry, &peer.last) {
                Some(true) => {
                    diverged.remove(&id);
                }
                Some(false) if diverged.insert(id) => {
                    tracing::error!(
                        peer = id.0,
                        "replicas applied the same log with different results"
                    );
                }
                Some(false) | None => {}
            }
        }
    }
}

/// Returns whether a peer's outcome hashes match ours, or `None` if that can't be determined.
///
/// A matching checkpoint alone is inconclusive, because the replicas may have diverged after it.
fn outcomes_match(registry: &Registry, peer: &HeartbeatResponse) -> Option<bool> {
    let [latest, checkpoint] = registry
        .outcome_hashes()
        .map(|local| Some(*peer.outcome_hashes.get(&local.index)? == local.hash));
    latest.or(checkpoint.filter(|matches| !matches))
}

#[cfg(test)]
mod tests {
    use trimtab_registry::revision::Position;

    use super::*;
    use crate::raft::testing::register;

    #[test]
    fn divergence_is_found_at_the_same_index_or_at_a_shared_checkpoint() {
        let at = |index| Position { index, term: 1 };
        let replica = |id, applied| {
            let mut registry = Registry::new();
            registry
                .apply(at(1), &register("catalog", id))
                .outcome
                .unwrap();
            registry.skip(at(applied));
            Registry::restore(registry.snapshot()).unwrap()
        };

        for (local_index, id, peer_index, expected) in [
            (5, "a", 5, Some(true)),
            (5, "b", 5, Some(false)),
            (5, "b", 6, None),
            (1_030, "a", 1_040, None),
            (1_030, "b", 1_040, Some(false)),
            (1_023, "a", 1_024, Some(true)),
        ] {
            let peer = HeartbeatResponse {
                outcome_hashes: replica(id, peer_index)
                    .outcome_hashes()
                    .map(|entry| (entry.index, entry.hash))
                    .into(),
                ..HeartbeatResponse::default()
            };
            assert_eq!(outcomes_match(&replica("a", local_index), &peer), expected);
        }
    }
}
