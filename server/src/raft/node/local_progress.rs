//! Detects that this follower gets heartbeats but no entries, as during a long snapshot transfer.

use super::*;

#[derive(Debug, Default)]
pub(super) struct LocalProgress {
    /// The last index of the leader, by its last message.
    pub(super) leader_index: u64,
    /// The last index of this replica at the last tick.
    index: u64,
    /// The ticks for which `index` has been below `leader_index` without a change.
    ticks: usize,
}

impl Replica {
    /// Whether the leader has more entries, and this replica has stored none for an election
    /// timeout.
    pub fn is_stuck(&self) -> bool {
        self.local_progress.ticks >= self.node.raft.election_timeout()
    }

    pub(super) fn tick_local_progress(&mut self) {
        let index = self.last_index();
        let is_follower = self.role() == Role::Follower;

        let progress = &mut self.local_progress;
        let is_waiting = is_follower && index == progress.index && index < progress.leader_index;
        progress.ticks = if is_waiting { progress.ticks + 1 } else { 0 };
        progress.index = index;
    }
}
