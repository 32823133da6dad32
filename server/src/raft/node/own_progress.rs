//! Detects that this follower gets heartbeats but no entries, as during a long snapshot transfer.

use super::*;

#[derive(Debug, Default)]
pub(super) struct OwnProgress {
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
        self.own_progress.ticks >= self.node.raft.election_timeout()
    }

    pub(super) fn tick_own_progress(&mut self) {
        let index = self.last_index();
        let follows = self.role() == Role::Follower;

        let progress = &mut self.own_progress;
        let waits = follows && index == progress.index && index < progress.leader_index;
        progress.ticks = if waits { progress.ticks + 1 } else { 0 };
        progress.index = index;
    }
}
