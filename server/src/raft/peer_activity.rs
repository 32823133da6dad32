//! Counts the ticks since the last message from each peer.

use std::collections::{BTreeMap, BTreeSet};

use trimtab_registry::replica::ReplicaId;

/// When the last message from each member arrived.
#[derive(Debug)]
pub(super) struct PeerActivity {
    /// The number of ticks since the start.
    now: u64,
    /// Ticks without a message after which a member counts as inactive.
    timeout_ticks: u64,
    /// The tick at which the last message of each member arrived, by id.
    last_message: BTreeMap<ReplicaId, u64>,
    /// Members to which a message was lost, and which have sent nothing since.
    lost: BTreeSet<ReplicaId>,
}

impl PeerActivity {
    /// A member counts as active for twice `election_ticks` after its last message: as long as the
    /// slowest voter waits before it starts an election.
    pub(super) fn new(election_ticks: usize) -> Self {
        Self {
            now: 0,
            timeout_ticks: 2 * election_ticks as u64,
            last_message: BTreeMap::new(),
            lost: BTreeSet::new(),
        }
    }

    pub(super) fn tick(&mut self) {
        self.now += 1;
    }

    pub(super) fn received_from(&mut self, member: ReplicaId) {
        self.last_message.insert(member, self.now);
        self.lost.remove(&member);
    }

    pub(super) fn message_lost(&mut self, member: ReplicaId) {
        self.lost.insert(member);
    }

    /// Whether a message arrived recently, and no message to it was lost since.
    pub(super) fn is_reachable(&self, member: ReplicaId) -> bool {
        self.is_active(member) && !self.lost.contains(&member)
    }

    pub(super) fn is_active(&self, member: ReplicaId) -> bool {
        let when = self.last_message.get(&member);
        when.is_some_and(|when| self.now - when <= self.timeout_ticks)
    }

    /// Removes the data of replicas that are not members.
    pub(super) fn retain(&mut self, is_member: impl Fn(ReplicaId) -> bool) {
        self.last_message.retain(|member, _| is_member(*member));
        self.lost.retain(|member| is_member(*member));
    }
}
