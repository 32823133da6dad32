//! A replica's consensus status: its role, term, leader and log indexes.

use std::sync::Arc;
use std::time::SystemTime;

use trimtab_registry::replica::ReplicaId;

use super::membership::Members;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Following a leader or waiting for one.
    Follower,
    Candidate,
    Leader,
}

/// A replica's consensus status as of its last round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsensusStatus {
    pub id: ReplicaId,
    pub role: Role,
    pub term: u64,
    /// The current leader, which may be this replica, or `ReplicaId::NONE` if unknown. A leader
    /// clears this field after an election timeout without a quorum. A follower clears it after an
    /// election timeout without hearing from the leader.
    pub leader_id: ReplicaId,
    /// Members that have responded within two election timeouts. Only populated on the leader.
    pub followers: Vec<ReplicaId>,
    /// Members that are behind the commit index and have made no progress for 10 seconds. Only
    /// populated on the leader.
    pub stuck_followers: Vec<ReplicaId>,
    /// Whether this replica is behind the leader and has made no progress for an election timeout.
    pub is_stuck: bool,
    /// The leader whose log conflicted with this replica's committed entries within the last 120
    /// election timeouts (one minute by default).
    pub contradicted_by: Option<ReplicaId>,
    /// Whether this replica is the leader and has applied everything committed before its term.
    pub is_caught_up_leader: bool,
    /// The highest index known to be committed.
    pub commit: u64,
    /// The highest index applied locally.
    pub applied: u64,
    /// The last index covered by the latest snapshot.
    pub snapshot_index: u64,
    /// The size of the latest snapshot, in bytes.
    pub snapshot_bytes: u64,
    /// When the latest snapshot was taken or received, or `None` if it predates this process.
    pub snapshot_time: Option<SystemTime>,
    /// Why the last attempt to take a snapshot failed, if it did. The log grows until one succeeds.
    pub snapshot_error: Option<String>,
    /// Whether this replica has caught up with the leader since startup. The replica must not serve
    /// its registry until it has.
    pub caught_up: bool,
    /// The members and their Raft roles.
    pub members: Arc<Members>,
    /// Number of peer messages dropped because the queue was full.
    pub dropped_messages: u64,
    /// Describes the disk failure that has halted Raft, if any. Until the disk recovers,
    /// `leader_id` is the sender of the last heartbeat.
    pub halted: Option<String>,
    /// Whether the process stalled long enough to miss an election and hasn't confirmed the leader
    /// since. If so, the registry may be stale.
    pub was_stalled: bool,
    /// Whether this replica has been removed. It keeps running until a majority confirms the
    /// removal.
    pub removed: bool,
    /// The fatal error that stopped the replica, if any.
    pub fatal: Option<String>,
}

impl ConsensusStatus {
    pub fn is_leader(&self) -> bool {
        self.role == Role::Leader && self.fatal.is_none()
    }

    /// Returns whether this replica has heard from a leader within the last election timeout, and
    /// that leader has a quorum. If so, the local registry is up to date.
    pub fn has_leader(&self) -> bool {
        self.leader().is_some() && self.halted.is_none() && !self.was_stalled
    }

    /// Returns the current leader, if known.
    pub fn leader(&self) -> Option<ReplicaId> {
        let is_known = self.leader_id != ReplicaId::NONE && self.fatal.is_none();
        is_known.then_some(self.leader_id)
    }
}
