//! Counts the ticks since the last message from each peer.

use std::collections::{BTreeMap, BTreeSet};

use trimtab_registry::replica::ReplicaId;

/// Tracks when each member was last heard from.
#[derive(Debug)]
pub(super) struct PeerActivity {
    /// Ticks since startup.
    current_tick: u64,
    /// Ticks without a message before a member is considered inactive.
    timeout_ticks: u64,
    /// The tick at which each member's last message arrived.
    last_message_tick: BTreeMap<ReplicaId, u64>,
    /// Members that haven't been heard from since a send to them failed.
    unreachable: BTreeSet<ReplicaId>,
}

impl PeerActivity {
    /// Creates a tracker that considers a member active for `2 * election_ticks` after its last
    /// message, matching the longest randomized election timeout.
    pub(super) fn new(election_ticks: usize) -> Self {
        Self {
            current_tick: 0,
            timeout_ticks: 2 * election_ticks as u64,
            last_message_tick: BTreeMap::new(),
            unreachable: BTreeSet::new(),
        }
    }

    pub(super) fn tick(&mut self) {
        self.current_tick += 1;
    }

    pub(super) fn record_message(&mut self, member: ReplicaId) {
        self.last_message_tick.insert(member, self.current_tick);
        self.unreachable.remove(&member);
    }

    pub(super) fn record_send_failure(&mut self, member: ReplicaId) {
        self.unreachable.insert(member);
    }

    /// Returns whether `member` was heard from recently and no send to it has failed since.
    pub(super) fn is_reachable(&self, member: ReplicaId) -> bool {
        self.is_active(member) && !self.unreachable.contains(&member)
    }

    pub(super) fn is_active(&self, member: ReplicaId) -> bool {
        let when = self.last_message_tick.get(&member);
        when.is_some_and(|when| self.current_tick - when <= self.timeout_ticks)
    }

    /// Forgets replicas that are no longer members.
    pub(super) fn retain(&mut self, is_member: impl Fn(ReplicaId) -> bool) {
        self.last_message_tick
            .retain(|member, _| is_member(*member));
        self.unreachable.retain(|member| is_member(*member));
    }
}
