//! Callers that wait for the result of a proposal or of a change of members.
//!
//! A proposal names the term in which it was made, and is applied in no other term. So when an
//! entry of a later term is applied, older proposals had no effect, and their callers can propose
//! again. If this replica cannot find out, the result is unknown.

use std::collections::{BTreeMap, HashMap};
use std::mem;

use super::entry::ProposalId;
use super::error::ProposeError;
use crate::raft::ready::AppliedProposal;
use crate::raft::request::{Completion, Priority, ProposalResult, Reply};

/// Maximum number of accepted proposals without a result: several rounds. A slower cluster refuses
/// more.
const PROPOSALS_MAX: usize = 16_384;

#[derive(Debug)]
pub(super) struct PendingProposals {
    incarnation: u64,
    last_sequence: u64,
    /// The proposals by their sequence number, so the oldest one is first.
    proposals: BTreeMap<u64, PendingProposal>,
    /// The callers of changes of members, by sequence number. The leader accepts one change at a
    /// time, so there are few.
    changes: HashMap<u64, Reply<Option<u64>>>,
}

/// A proposal that Raft has accepted, and that has no result yet.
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

    /// Whether this number of proposals may be added.
    pub(super) fn check_capacity(
        &self,
        proposals: usize,
        priority: Priority,
    ) -> Result<(), ProposeError> {
        if self.proposals.len() + proposals <= priority.permits(PROPOSALS_MAX) {
            return Ok(());
        }
        Err(ProposeError::Overloaded {
            reason: format!("{PROPOSALS_MAX} changes are waiting to be committed"),
        })
    }

    /// The id of the next proposal, which is made in `term`.
    pub(super) fn next_id(&mut self, term: u64) -> ProposalId {
        self.last_sequence += 1;
        ProposalId {
            incarnation: self.incarnation,
            sequence: self.last_sequence,
            term,
        }
    }

    /// Adds a proposal that Raft accepted. `reply` gets its result.
    pub(super) fn add(&mut self, id: ProposalId, reply: Reply<ProposalResult>) {
        self.proposals.insert(
            id.sequence,
            PendingProposal {
                term: id.term,
                reply,
            },
        );
    }

    /// Adds a change of members that Raft accepted. `reply` gets its result.
    pub(super) fn add_change(&mut self, id: ProposalId, reply: Reply<Option<u64>>) {
        self.changes.insert(id.sequence, reply);
    }

    /// Answers the caller of a completed change of members, if it was proposed here.
    pub(super) fn complete_change(&mut self, id: ProposalId, index: u64) {
        if id.incarnation != self.incarnation {
            return;
        }
        if let Some(reply) = self.changes.remove(&id.sequence) {
            // The caller may have given up.
            let _ = reply.send(Ok(Some(index)));
        }
    }

    /// The result for the caller of an applied proposal, if it was proposed here.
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

    /// Refuses proposals of earlier terms after an entry of `term` was applied: they can have no
    /// effect any more.
    pub(super) fn reject_outdated(&mut self, term: u64) {
        while let Some(first) = self.proposals.first_entry() {
            // Proposals whose callers have given up are removed too, so that lost proposals do not
            // fill the map. The oldest proposals have the lowest terms and time out first, so the
            // search ends at the first one that is still needed.
            let oldest = first.get();
            if oldest.term >= term && !oldest.reply.is_closed() {
                return;
            }

            let reply = first.remove().reply;
            let _ = reply.send(Err(ProposeError::NotLeader { leader: None }));
        }
    }

    /// Answers the callers of proposals: the results cannot be known here any more.
    pub(super) fn fail(&mut self, reason: &str) {
        for proposal in mem::take(&mut self.proposals).into_values() {
            let _ = proposal.reply.send(Err(unknown(reason)));
        }
    }

    /// Answers the callers of changes of members: the results cannot be known here any more.
    pub(super) fn fail_changes(&mut self, reason: &str) {
        for (_, reply) in self.changes.drain() {
            let _ = reply.send(Err(unknown(reason)));
        }
    }
}

impl Drop for PendingProposals {
    /// Tells the callers that their results are unknown. A dropped channel would mean that the
    /// request was never taken, but the other replicas may still commit an accepted proposal.
    fn drop(&mut self) {
        let reason = "the replica stopped before the change was committed";
        self.fail(reason);
        self.fail_changes(reason);
    }
}

fn unknown(reason: &str) -> ProposeError {
    ProposeError::Unknown {
        reason: reason.to_owned(),
    }
}
