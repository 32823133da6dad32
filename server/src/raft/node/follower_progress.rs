//! Detects followers that lack committed entries and store no new ones.

use std::collections::BTreeMap;

use super::*;

/// A follower is reported after this number of election timeouts without progress: 10 seconds.
const STUCK_AFTER_TIMEOUTS: usize = 20;

/// The followers that lack committed entries. Empty unless this replica leads.
#[derive(Debug)]
pub(super) struct FollowerProgress {
    /// The number of ticks without progress after which a follower counts as stuck.
    ticks_max: usize,
    /// The followers that lacked committed entries at the last tick, by id.
    behind: BTreeMap<ReplicaId, LaggingFollower>,
}

/// How far a follower that lacks committed entries has come, and how long it has stayed there.
#[derive(Debug)]
struct LaggingFollower {
    /// The last index that the follower is known to have stored.
    matched: u64,
    /// The ticks since `matched` last changed, or since the follower fell behind.
    ticks_without_progress: usize,
}

impl FollowerProgress {
    pub(super) fn new(election_ticks: usize) -> Self {
        Self {
            ticks_max: STUCK_AFTER_TIMEOUTS * election_ticks,
            behind: BTreeMap::new(),
        }
    }
}

impl Replica {
    /// The members that lack committed entries, and have stored none for a long time. Empty unless
    /// this replica leads.
    pub fn stuck_followers(&self) -> Vec<ReplicaId> {
        let FollowerProgress { ticks_max, behind } = &self.follower_progress;
        behind
            .iter()
            .filter(|(_, follower)| follower.ticks_without_progress >= *ticks_max)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Counts one tick for each follower that is behind and has stored nothing since the last tick.
    pub(super) fn tick_follower_progress(&mut self) {
        // Taking the map also resets it. Only followers that are still behind are inserted again
        // below, so a follower that has caught up or was removed is forgotten. A replica that has
        // lost the leadership forgets all followers.
        let before = std::mem::take(&mut self.follower_progress.behind);
        if self.role() != Role::Leader {
            return;
        }

        let commit = self.commit();
        for (id, progress) in self.node.raft.prs().iter() {
            if progress.matched >= commit || *id == self.node.raft.id {
                continue;
            }

            let ticks_without_progress = match before.get(&ReplicaId(*id)) {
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
                .behind
                .insert(ReplicaId(*id), follower);
        }
    }
}
