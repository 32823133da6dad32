//! Detects followers that are behind the commit index and not making progress.

use std::collections::BTreeMap;

use super::*;

/// How long a follower can go without progress before it's reported as stuck, as a multiple of the
/// default election timeout (10 seconds in total).
const STUCK_AFTER_TIMEOUTS: usize = 20;

/// Tracks followers that are behind the commit index. Only populated on the leader.
#[derive(Debug)]
pub(super) struct FollowerProgress {
    /// Number of ticks without progress before a follower is considered stuck.
    stuck_after_ticks: usize,
    /// The followers that were behind as of the last tick.
    lagging: BTreeMap<ReplicaId, LaggingFollower>,
}

/// A lagging follower's position and how long it has been there.
#[derive(Debug)]
struct LaggingFollower {
    /// The highest index known to be replicated to the follower.
    matched: u64,
    /// Ticks since `matched` last changed or the follower fell behind.
    ticks_without_progress: usize,
}

impl FollowerProgress {
    pub(super) fn new(election_ticks: usize) -> Self {
        Self {
            stuck_after_ticks: STUCK_AFTER_TIMEOUTS * election_ticks,
            lagging: BTreeMap::new(),
        }
    }
}

impl Replica {
    /// Returns the followers that are behind the commit index and have made no progress for 10
    /// seconds. Empty unless this replica is the leader.
    pub fn stuck_followers(&self) -> Vec<ReplicaId> {
        let FollowerProgress {
            stuck_after_ticks,
            lagging,
        } = &self.follower_progress;
        lagging
            .iter()
            .filter(|(_, follower)| follower.ticks_without_progress >= *stuck_after_ticks)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Updates how long each lagging follower has gone without progress.
    pub(super) fn tick_follower_progress(&mut self) {
        // Rebuild the map from scratch. This drops followers that caught up or were removed, and
        // clears it entirely after a loss of leadership.
        let previously_lagging = std::mem::take(&mut self.follower_progress.lagging);
        if self.role() != Role::Leader {
            return;
        }

        let commit = self.commit();
        for (id, progress) in self.node.raft.prs().iter() {
            if progress.matched >= commit || *id == self.node.raft.id {
                continue;
            }

            let ticks_without_progress = match previously_lagging.get(&ReplicaId(*id)) {
                Some(previous) if previous.matched == progress.matched => {
                    previous.ticks_without_progress + 1
                }
                _ => 0,
            };
            let follower = LaggingFollower {
                matched: progress.matched,
                ticks_without_progress,
            };
            self.follower_progress
                .lagging
                .insert(ReplicaId(*id), follower);
        }
    }
}
