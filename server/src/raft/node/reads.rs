//! Requests read indexes for linearizable reads.
//!
//! A leader confirms a read with a round of heartbeats, which carry the read's *context*. A quorum
//! of responses also confirms every read that's queued ahead of it. If a context were queued twice,
//! a late response from the first time could confirm reads that arrived after the leader was
//! deposed (<https://github.com/etcd-io/etcd/issues/20418>). The leader therefore appends a counter
//! to each context that it queues, whether the request is new, a retry or a duplicate.

use super::*;

impl Replica {
    /// Requests the index that a linearizable read must wait for.
    ///
    /// Raft may silently drop the request, so retry with the same ID. A response to any attempt is
    /// valid.
    pub fn read_index(&mut self, read: u64) {
        // Tag the read with this process's random ID (`incarnation`). Read IDs start over after a
        // restart, so a late response to the previous process could otherwise supply a stale index.
        let context = [self.incarnation, read].map(u64::to_le_bytes).concat();
        let context = self.unique_context(&context);
        self.node.read_index(context);
    }

    /// Processes a follower's `MsgReadIndex` on the leader.
    pub(super) fn step_read_index(&mut self, mut message: Message) {
        for entry in &mut message.entries {
            entry.data = self.unique_context(&entry.data).into();
        }
        self.step_raft(message);
    }

    fn unique_context(&mut self, context: &[u8]) -> Vec<u8> {
        self.read_requests += 1;
        [context, &self.read_requests.to_le_bytes()].concat()
    }

    /// Extracts the read ID from a [`Replica::read_index`] context, or returns `None` if another
    /// process issued the read.
    pub(super) fn local_read_id(&self, context: &[u8]) -> Option<u64> {
        let rest = context.strip_prefix(&self.incarnation.to_le_bytes())?;
        rest.first_chunk().copied().map(u64::from_le_bytes)
    }

    /// Returns whether Raft can currently serve a read index request.
    pub fn can_read(&self) -> bool {
        match self.role() {
            Role::Leader => self.node.raft.commit_to_current_term(),
            Role::Follower => self.leader_id() != ReplicaId::NONE,
            Role::Candidate => false,
        }
    }
}
