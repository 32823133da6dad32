//! Detects when this follower receives heartbeats but no entries, such as during a long snapshot
//! transfer.

use super::*;

#[derive(Debug, Default)]
pub(super) struct LocalProgress {
    /// The leader's last log index, as of its latest message.
    pub(super) leader_index: u64,
    /// The local last log index, as of the previous tick.
    index: u64,
    /// Number of ticks that `index` has been stalled below `leader_index`.
    ticks_without_progress: usize,
}

impl Replica {
    /// Returns whether this replica is behind the leader and has made no progress for an election
    /// timeout.
    pub fn is_stuck(&self) -> bool {
        self.local_progress.ticks_without_progress >= self.node.raft.election_timeout()
    }

    pub(super) fn tick_local_progress(&mut self) {
        let index = self.last_index();
        let is_follower = self.role() == Role::Follower;

        let progress = &mut self.local_progress;
        let is_waiting = is_follower && index == progress.index && index < progress.leader_index;
        progress.ticks_without_progress = if is_waiting {
            progress.ticks_without_progress + 1
        } else {
            0
        };
        progress.index = index;
    }
}
