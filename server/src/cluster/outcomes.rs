//! Detects diverged state by comparing this replica's outcome hash with the hashes in its peers'
//! heartbeats.
//!
//! Unlike a log mismatch, an outcome mismatch only raises an alarm. Outcomes are most likely to
//! differ during an upgrade, when stopping a replica could cause quorum loss.

use std::sync::Arc;

use trimtab_proto::internal::v1::HeartbeatResponse;
use trimtab_registry::state::Registry;

use super::Cluster;

#[derive(Debug, PartialEq)]
enum Comparison {
    Matching,
    Diverged,
    Inconclusive,
}

/// Keeps [`Cluster::diverged_peers`] up to date.
pub(super) async fn compare(cluster: Arc<Cluster>) {
    let mut table = cluster.peers.table();
    while table.changed().await.is_ok() {
        let peers = table.borrow_and_update().clone();
        let registry = cluster.raft.registry();

        let mut diverged = cluster.diverged_peers.lock();
        diverged.retain(|id| peers.contains_key(id));
        for (id, peer) in peers {
            match compare_hashes(&registry, &peer.last) {
                Comparison::Matching => {
                    diverged.remove(&id);
                }
                Comparison::Diverged => {
                    let is_new = diverged.insert(id);
                    if is_new {
                        tracing::error!(
                            peer = id.0,
                            "replicas applied the same log with different results"
                        );
                    }
                }
                Comparison::Inconclusive => {}
            }
        }
    }
}

/// Checks whether a peer got the same results from applying the log as this replica did.
///
/// Hashes are only comparable at the same log index. If the peer sent no hash for our latest index,
/// this compares the hashes at our last checkpoint. A mismatch there proves divergence, but a match
/// is inconclusive because the replicas may have diverged since.
fn compare_hashes(registry: &Registry, peer: &HeartbeatResponse) -> Comparison {
    let [latest, checkpoint] = registry.outcome_hashes();
    if let Some(hash) = peer.outcome_hashes.get(&latest.index) {
        return if *hash == latest.hash {
            Comparison::Matching
        } else {
            Comparison::Diverged
        };
    }

    match peer.outcome_hashes.get(&checkpoint.index) {
        Some(hash) if *hash != checkpoint.hash => Comparison::Diverged,
        Some(_) | None => Comparison::Inconclusive,
    }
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
            (5, "a", 5, Comparison::Matching),
            (5, "b", 5, Comparison::Diverged),
            (5, "b", 6, Comparison::Inconclusive),
            (1_030, "a", 1_040, Comparison::Inconclusive),
            (1_030, "b", 1_040, Comparison::Diverged),
            (1_023, "a", 1_024, Comparison::Matching),
        ] {
            let peer = HeartbeatResponse {
                outcome_hashes: replica(id, peer_index)
                    .outcome_hashes()
                    .map(|entry| (entry.index, entry.hash))
                    .into(),
                ..HeartbeatResponse::default()
            };
            assert_eq!(compare_hashes(&replica("a", local_index), &peer), expected);
        }
    }
}
