//! Starts an election at once when the leader's process has ended, without the election timeout.
//!
//! When a process is killed, its kernel refuses connections to it. A replica that detects this
//! calls [`Replica::report_process_exited`], and forgets the leader. Then the voters start elections
//! in turn, one per tick, so that two of them rarely compete in one term.
//!
//! This is not needed for safety. An election needs the votes of a quorum, and a voter that still
//! receives heartbeats gives none before its timeout. A wrong or late report costs a few messages,
//! and the leader's next heartbeat ends it.

use super::*;

/// How often each voter tries before it leaves the election to the usual timeout. On a busy machine
/// the others may learn late that the leader is gone, and refuse their votes until then.
const TURNS: u32 = 8;

/// The state since the leader's process ended.
#[derive(Debug)]
pub(super) struct FastElection {
    /// The term of that leader.
    term: u64,
    /// The number of voters without that leader.
    voters: u32,
    /// The position of this replica among those voters, ordered by id. It decides which ticks are
    /// the turns of this replica.
    rank: u32,
    /// The ticks since the end of the leader's process was reported.
    ticks: u32,
}

impl Replica {
    /// Must be called when the process of a peer has ended: nothing listens at its address.
    pub fn report_process_exited(&mut self, peer: ReplicaId) {
        self.peer_activity.message_lost(peer);
        let is_follower = self.role() == Role::Follower && self.node.raft.leader_id == peer.0;
        if !is_follower {
            return;
        }

        let term = self.term();
        // Forget the leader, because Raft gives no vote while it has a recent one. The term stays
        // the same, so Raft keeps the vote that this replica gave in it.
        self.node.raft.become_follower(term, INVALID_ID);
        tracing::info!(leader = peer.0, term, "the leader's process has ended");

        // A learner cannot be elected, so it has no turn.
        if !self.node.raft.promotable() {
            return;
        }

        let remaining = self.members.voters().filter(|id| *id != peer);
        let rank = remaining.clone().filter(|id| *id < self.id()).count() as u32;
        let voters = remaining.count() as u32;
        self.fast_election = Some(FastElection {
            term,
            voters,
            rank,
            ticks: 0,
        });
        self.campaign_in_turn();
    }

    /// Advances the time since the leader's process ended by one tick.
    pub(super) fn tick_fast_election(&mut self) {
        if let Some(fast_election) = &mut self.fast_election {
            fast_election.ticks += 1;
            self.campaign_in_turn();
        }
    }

    fn campaign_in_turn(&mut self) {
        let Some(fast_election) = &self.fast_election else {
            return;
        };

        let raft = &self.node.raft;
        let has_no_turns_left = fast_election.ticks >= TURNS * fast_election.voters;
        let is_waiting = matches!(raft.state, StateRole::Follower | StateRole::PreCandidate);
        let has_moved_on = raft.term != fast_election.term || raft.leader_id != INVALID_ID;
        if has_no_turns_left || !is_waiting || has_moved_on {
            self.fast_election = None;
        } else if fast_election.ticks % fast_election.voters == fast_election.rank {
            self.campaign();
        }
    }
}
