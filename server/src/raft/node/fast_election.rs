//! Skips the election timeout when the leader's process has exited.
//!
//! After a process dies, its kernel refuses connections to the port. A replica that sees this calls
//! [`Replica::report_process_exited`] and forgets the leader. Voters then take turns campaigning,
//! one per tick, which makes split votes rare.
//!
//! This optimization doesn't affect safety. An election still needs a quorum, and voters that are
//! receiving heartbeats withhold their votes. A false or late report only costs a few messages
//! until the leader's next heartbeat.

use super::*;

/// Number of times each voter campaigns before falling back to the normal timeout. Several attempts
/// may be needed, because a busy peer withholds its vote until it notices that the leader is gone.
const TURNS: u32 = 8;

/// The state of a fast election in progress.
#[derive(Debug)]
pub(super) struct FastElection {
    /// The exited leader's term.
    term: u64,
    /// Number of voters, excluding the exited leader.
    voters: u32,
    /// This replica's position among the remaining voters in ID order, which determines when it
    /// campaigns.
    rank: u32,
    /// Ticks since the leader's exit was reported.
    ticks: u32,
}

impl Replica {
    /// Reports that a peer's process has exited, meaning that nothing is listening at its address.
    pub fn report_process_exited(&mut self, peer: ReplicaId) {
        self.peer_activity.record_send_failure(peer);
        let is_following_peer = self.role() == Role::Follower && self.node.raft.leader_id == peer.0;
        if !is_following_peer {
            return;
        }

        let term = self.term();
        // Raft won't grant votes if it has heard from a leader recently, so make it forget the
        // leader. Stay in the same term to preserve any vote already cast.
        self.node.raft.become_follower(term, INVALID_ID);
        tracing::info!(leader = peer.0, term, "the leader's process has exited");

        // Learners can't be elected, so they don't campaign.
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

    /// Advances the fast election by one tick, if one is in progress.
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
