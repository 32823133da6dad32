//! Detects followers that lack committed entries and store no new ones.

use std::collections::BTreeMap;

use super::*;

/// A follower is reported after this number of election timeouts without progress: 10 seconds.
const STUCK_AFTER_TIMEOUTS: usize = 20;

/// The followers that lack committed entries. Empty unless this replica leads.
#[derive(Debug)]
pub(super) struct FollowerProgress {
    ticks_max: usize,
    /// By id: the last entry that it has stored, and the ticks since then.
    behind: BTreeMap<u64, (u64, usize)>,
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
    pub fn stuck_followers(&self) -> Vec<u64> {
        let FollowerProgress { ticks_max, behind } = &self.follower_progress;
        behind
            .iter()
            .filter(|(_, (_, ticks))| ticks >= ticks_max)
            .map(|(id, _)| *id)
            .collect()
    }

    pub(super) fn tick_follower_progress(&mut self) {
        let before = std::mem::take(&mut self.follower_progress.behind);
        if self.role() != Role::Leader {
            return;
        }

        let commit = self.commit();
        for (id, progress) in self.node.raft.prs().iter() {
            if progress.matched >= commit || *id == self.node.raft.id {
                continue;
            }
            let ticks = match before.get(id) {
                Some((matched, ticks)) if *matched == progress.matched => ticks + 1,
                _ => 0,
            };
            let behind = &mut self.follower_progress.behind;
            behind.insert(*id, (progress.matched, ticks));
        }
    }
}
