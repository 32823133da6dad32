//! Tracks proposals and membership changes that are awaiting a result.
//!
//! A proposal can only take effect in the term in which it was made. Once an entry from a later
//! term is applied, any older pending proposal has definitely failed and can be retried. If this
//! replica can't determine the outcome, it's reported as unknown.

use std::collections::{BTreeMap, HashMap};
use std::mem;

use super::entry::ProposalId;
use super::error::ProposeError;
use crate::raft::ready::AppliedProposal;
use crate::raft::request::{Completion, Priority, ProposalResult, Reply};

/// Maximum number of pending proposals, or several rounds' worth. Any more are rejected as
/// overload.
const PROPOSALS_MAX: usize = 16_384;

#[derive(Debug)]
pub(super) struct PendingProposals {
    incarnation: u64,
    last_sequence: u64,
    /// Pending proposals by sequence number, oldest first.
    proposals: BTreeMap<u64, PendingProposal>,
    /// Pending membership changes by sequence number. This stays small because the leader accepts
    /// one at a time.
    changes: HashMap<u64, Reply<Option<u64>>>,
}

/// A proposal that Raft has accepted but not yet applied.
#[derive(Debug)]
struct PendingProposal {
    /// The only term in which the proposal can take effect.
    term: u64,
    reply: Reply<ProposalResult>,
}

impl PendingProposals {
    pub(super) fn new(incarnation: u64) -> Self {
        Self {
            incarnation,
            last_sequence: 0,
            proposals: BTreeMap::new(),
            changes: HashMap::new(),
        }
    }

    /// Checks that there's room for this many additional proposals.
    pub(super) fn check_capacity(
        &self,
        proposals: usize,
        priority: Priority,
    ) -> Result<(), ProposeError> {
        if self.proposals.len() + proposals <= priority.queue_capacity(PROPOSALS_MAX) {
            return Ok(());
        }
        Err(ProposeError::Overloaded {
            reason: format!("{PROPOSALS_MAX} changes are waiting to be committed"),
        })
    }

    /// Allocates an ID for a proposal made in `term`.
    pub(super) fn next_id(&mut self, term: u64) -> ProposalId {
        self.last_sequence += 1;
        ProposalId {
            incarnation: self.incarnation,
            sequence: self.last_sequence,
            term,
        }
    }

    /// Tracks an accepted proposal, whose result will be sent to `reply`.
    pub(super) fn add(&mut self, id: ProposalId, reply: Reply<ProposalResult>) {
        self.proposals.insert(
            id.sequence,
            PendingProposal {
                term: id.term,
                reply,
            },
        );
    }

    /// Tracks an accepted membership change, whose result will be sent to `reply`.
    pub(super) fn add_change(&mut self, id: ProposalId, reply: Reply<Option<u64>>) {
        self.changes.insert(id.sequence, reply);
    }

    /// Sends the result of a completed membership change, if this process proposed it.
    pub(super) fn complete_change(&mut self, id: ProposalId, index: u64) {
        if id.incarnation != self.incarnation {
            return;
        }
        if let Some(reply) = self.changes.remove(&id.sequence) {
            // The requester may have stopped waiting.
            let _ = reply.send(Ok(Some(index)));
        }
    }

    /// Returns the completion for an applied proposal, if this process proposed it.
    pub(super) fn complete(&mut self, applied: AppliedProposal) -> Option<Completion> {
        if applied.id.incarnation != self.incarnation {
            return None;
        }

        let PendingProposal { reply, .. } = self.proposals.remove(&applied.id.sequence)?;
        let response = ProposalResult {
            index: applied.index,
            result: applied.result,
        };
        Some(Completion { reply, response })
    }

    /// Rejects proposals from before `term`, which can't take effect now that an entry from `term`
    /// has been applied.
    pub(super) fn reject_outdated(&mut self, term: u64) {
        while let Some(first) = self.proposals.first_entry() {
            // Also remove proposals that nobody is waiting for anymore, because a proposal that
            // never reached the leader would otherwise stay here forever. Older proposals have
            // lower terms and time out first, so the scan can stop at the first proposal that must
            // be kept.
            let oldest = first.get();
            if oldest.term >= term && !oldest.reply.is_closed() {
                return;
            }

            let reply = first.remove().reply;
            let _ = reply.send(Err(ProposeError::NotLeader { leader: None }));
        }
    }

    /// Fails all pending proposals with an unknown outcome.
    pub(super) fn fail(&mut self, reason: &str) {
        for proposal in mem::take(&mut self.proposals).into_values() {
            let _ = proposal.reply.send(Err(unknown_outcome(reason)));
        }
    }

    /// Fails all pending membership changes with an unknown outcome.
    pub(super) fn fail_changes(&mut self, reason: &str) {
        for (_, reply) in self.changes.drain() {
            let _ = reply.send(Err(unknown_outcome(reason)));
        }
    }
}

impl Drop for PendingProposals {
    /// Tells waiting proposers that their outcome is unknown, since other replicas may still commit
    /// the proposals. Just dropping a reply channel would signal that the proposal was never
    /// accepted.
    fn drop(&mut self) {
        let reason = "the replica stopped before the change was committed";
        self.fail(reason);
        self.fail_changes(reason);
    }
}

fn unknown_outcome(reason: &str) -> ProposeError {
    ProposeError::Unknown {
        reason: reason.to_owned(),
    }
}
