//! The state of a replica in consensus: role, term, leader, indexes.

use std::sync::Arc;
use std::time::SystemTime;

use trimtab_registry::replica::ReplicaId;

use super::membership::Members;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It follows a leader, or waits for one.
    Follower,
    Candidate,
    Leader,
}

/// The state of a replica after its last round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsensusStatus {
    pub id: ReplicaId,
    pub role: Role,
    pub term: u64,
    /// The current leader, which may be this replica. 0 if none is known. A leader that has lost
    /// its quorum, or a follower that has lost its leader, shows 0 after an election timeout.
    pub leader_id: ReplicaId,
    /// Members that answered this leader within two election timeouts. Empty on other replicas.
    pub followers: Vec<ReplicaId>,
    /// Members that lack committed entries, and have stored none for 10 seconds. Empty on other
    /// replicas.
    pub stuck_followers: Vec<ReplicaId>,
    /// The leader has more entries, and this replica has stored none for an election timeout.
    pub is_stuck: bool,
    /// The leader whose log contradicted the committed entries of this replica within the last
    /// minute.
    pub contradicted_by: Option<ReplicaId>,
    /// This replica leads and has applied everything that was committed before its term.
    pub is_caught_up_leader: bool,
    /// The last index known to be committed.
    pub commit: u64,
    /// The last index applied here.
    pub applied: u64,
    /// The last index in the latest snapshot.
    pub snapshot_index: u64,
    /// The size of the latest snapshot, in bytes.
    pub snapshot_bytes: u64,
    /// When the latest snapshot was taken or received. `None` if that was before this start.
    pub snapshot_time: Option<SystemTime>,
    /// Whether the registry was, at any time since this start, as new as the leader's. Before that
    /// it must not be served.
    pub caught_up: bool,
    /// The members, and which of them vote.
    pub members: Arc<Members>,
    /// Messages from peers that were dropped because the queue was full.
    pub dropped_messages: u64,
    /// The disk failed: what failed, and what the replica still does. It returns to consensus when
    /// the disk works again. `leader_id` is then the sender of the last heartbeat.
    pub halted: Option<String>,
    /// The process was paused for so long that another replica may lead, and no leader has answered
    /// since. The registry may be outdated.
    pub was_stalled: bool,
    /// This replica was removed. It runs until a majority of the others know that.
    pub removed: bool,
    /// Why the replica has stopped for good.
    pub fatal: Option<String>,
}

impl ConsensusStatus {
    pub fn is_leader(&self) -> bool {
        self.role == Role::Leader && self.fatal.is_none()
    }

    /// Whether this replica knew a leader with a quorum within the last election timeout. Then its
    /// registry is up to date.
    pub fn has_leader(&self) -> bool {
        self.leader().is_some() && self.halted.is_none() && !self.was_stalled
    }

    /// The current leader, if one is known.
    pub fn leader(&self) -> Option<ReplicaId> {
        let is_known = self.leader_id != ReplicaId::NONE && self.fatal.is_none();
        is_known.then_some(self.leader_id)
    }
}
