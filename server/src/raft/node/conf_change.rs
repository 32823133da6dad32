//! Validates membership changes on the leader and applies them on every replica.
//!
//! [`Replica::propose_change`] accepts one change at a time. Replacing a voter uses a joint
//! configuration, which requires majorities of both the old and new voters. The leader or its
//! successor leaves the joint configuration automatically.
//!
//! A change isn't complete until a majority of the new voters have persisted its commit index.
//! Until then, those voters may still count votes against the old configuration, which could block
//! an election if the leader fails. To complete a change, the leader appends an empty entry after
//! applying the change. When a follower persists that entry, it also persists the commit index.

use std::collections::BTreeMap;

use raft::eraftpb::{ConfChangeType, Entry, EntryType};

use super::super::membership::{MEMBERS_MAX, Record};
use super::*;
use crate::raft::conf_change::{
    Change, ChangeError, ChangeProposal, ConfChangeEntry, LeaderTransferError, PROMOTE_LAG_MAX,
    check_voters, entry_cluster_change,
};
use crate::raft::ready::AppliedChange;
use trimtab_registry::event::Event;
use trimtab_registry::text::Identity;

/// A membership change that has passed the leader's checks.
struct CheckedChange {
    /// Each Raft operation and the replica it applies to.
    steps: Vec<(ConfChangeType, ReplicaId)>,
    /// The members being added.
    added: BTreeMap<ReplicaId, Contact>,
}

/// A membership change that this leader has applied. It remains unconfirmed until a majority has
/// persisted its commit index. See [`Replica::confirm_change`].
#[derive(Debug, Default)]
pub(super) struct UnconfirmedChange {
    /// The change's proposals and the index at which each was applied.
    proposals: Vec<AppliedChange>,
    /// The index of the empty entry that confirms the change, once appended.
    confirmed_by: Option<u64>,
}

impl Replica {
    /// Returns the members and their Raft roles.
    pub fn members(&self) -> &Arc<Members> {
        &self.members
    }

    pub fn membership(&self) -> &Membership {
        &self.members.membership
    }

    /// Returns the voters and learners, including outgoing voters in a joint configuration.
    pub fn roles(&self) -> &ConfState {
        &self.members.roles
    }

    pub fn is_only_voter(&self) -> bool {
        self.members.voters().eq([self.id()]) && !self.members.is_joint()
    }

    /// Returns whether a membership change is in progress. A newly elected leader may
    /// conservatively return `true`.
    pub fn is_changing(&self) -> bool {
        self.node.raft.has_pending_conf()
            || self.members.is_joint()
            || self.unconfirmed_change.is_some()
    }

    /// Appends a membership change to the log.
    ///
    /// Once the change completes, `proposal_id` is reported in [`Effects::completed_changes`],
    /// unless this replica loses leadership first.
    ///
    /// # Errors
    ///
    /// Fails without changing the membership if this replica isn't the leader, another change is in
    /// progress, or the change is invalid.
    pub fn propose_change(
        &mut self,
        proposal_id: ProposalId,
        change: &Change,
        record: Record,
    ) -> Result<ChangeProposal, ChangeError> {
        change.check()?;
        if !self.is_caught_up_leader() || self.node.raft.lead_transferee.is_some() {
            return Err(ChangeError::NotLeader);
        }
        if self.is_changing() {
            return Err(ChangeError::InProgress);
        }

        let identity = Identity::parse(&record.identity).unwrap_or_default();
        self.registry.check_identity(&identity)?;
        let checked = match change {
            Change::Add { id, member } => self.check_add(*id, member)?,
            Change::Promote { id, replacing } => self.check_promote(*id, *replacing)?,
            Change::Remove { id, force } => self.check_remove(*id, *force)?,
            Change::RemoveDisk { id, disk_id } if self.membership().has(*id, *disk_id) => {
                let force = false;
                self.check_remove(*id, force)?
            }
            Change::RemoveDisk { .. } => None,
        };
        // The checks return `None` if the change is already in effect, which makes retries
        // idempotent.
        let Some(CheckedChange { steps, added }) = checked else {
            return Ok(ChangeProposal::Unchanged);
        };

        let change_entry = ConfChangeEntry::new(&steps, added, Some(record));
        let mut entry = Entry {
            data: change_entry.to_bytes(),
            context: Bytes::copy_from_slice(&proposal_id.to_bytes()),
            ..Entry::default()
        };
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        let message = proposal_message(self.id(), vec![entry]);
        self.node.step(message).map_err(|_| ChangeError::Full)?;

        // If another change is pending, Raft silently appends an empty entry instead. The only way
        // to tell is to check `pending_conf_index`.
        if self.node.raft.pending_conf_index == self.last_index() {
            Ok(ChangeProposal::Appended)
        } else {
            Err(ChangeError::InProgress)
        }
    }

    /// Starts transferring leadership to `to`, or to the most up-to-date reachable voter if `None`.
    ///
    /// The transfer is silently abandoned after an election timeout. Does nothing if `to` is this
    /// replica.
    pub fn transfer_leadership(
        &mut self,
        to: Option<ReplicaId>,
    ) -> Result<(), LeaderTransferError> {
        if self.role() != Role::Leader {
            return Err(LeaderTransferError::NotLeader);
        }

        let successor = match to {
            Some(id) if !self.members.is_voter(id) => {
                return Err(LeaderTransferError::NotAVoter { id });
            }
            Some(id) => id,
            None => self.successor().ok_or(LeaderTransferError::NoSuccessor)?,
        };
        if successor != self.id() {
            self.node.transfer_leader(successor.0);
        }
        Ok(())
    }

    /// Returns the best voter to take over as leader, preferring reachable voters and then the
    /// longest log.
    pub(super) fn successor(&self) -> Option<ReplicaId> {
        self.members
            .voters()
            .filter(|id| *id != self.id())
            .max_by_key(|id| (self.peer_activity.is_reachable(*id), self.matched(*id)))
    }

    /// Returns how many entries a member is behind this leader. A member whose progress is unknown
    /// counts as missing the entire log.
    pub fn lag_of(&self, id: ReplicaId) -> u64 {
        self.last_index().saturating_sub(self.matched(id))
    }

    fn matched(&self, id: ReplicaId) -> u64 {
        let progress = self.node.raft.prs().get(id.0);
        progress.map_or(0, |progress| progress.matched)
    }

    fn check_add(
        &self,
        id: ReplicaId,
        member: &Contact,
    ) -> Result<Option<CheckedChange>, ChangeError> {
        let members = self.membership();
        if members.has(id, member.disk_id) {
            return Ok(None);
        }
        if members.get(id).is_some() {
            return Err(ChangeError::DiskMismatch { id });
        }
        if members.was_removed(member.disk_id) {
            return Err(ChangeError::DiskRemoved { id });
        }

        for (other, contact) in members.iter() {
            if contact.disk_id == member.disk_id {
                return Err(ChangeError::DiskTaken { id, other });
            }
            if contact.address == member.address {
                let address = member.address.clone();
                return Err(ChangeError::AddressTaken { id, address, other });
            }
        }

        if members.len() >= MEMBERS_MAX {
            return Err(ChangeError::TooMany {
                what: "members",
                max: MEMBERS_MAX,
            });
        }
        Ok(Some(CheckedChange {
            steps: vec![(ConfChangeType::AddLearnerNode, id)],
            added: [(id, member.clone())].into(),
        }))
    }

    fn check_promote(
        &self,
        id: ReplicaId,
        replacing: Option<ReplicaId>,
    ) -> Result<Option<CheckedChange>, ChangeError> {
        let mut voters: Vec<_> = self.members.voters().collect();
        if self.membership().get(id).is_none() {
            return Err(ChangeError::NotAMember { id });
        }
        if voters.contains(&id) {
            // `id` is already a voter, so this is probably a retry of a completed promotion. It
            // can't be a retry if the voter to be replaced is still a member.
            let replaces_member =
                replacing.is_some_and(|replaced| self.membership().get(replaced).is_some());
            if replaces_member {
                return Err(ChangeError::AlreadyVoter { id });
            }
            return Ok(None);
        }

        if let Some(replaced) = replacing {
            if self.membership().get(replaced).is_none() {
                return Err(ChangeError::NotAMember { id: replaced });
            }
            if replaced == self.id() {
                return Err(ChangeError::IsLeader { id: replaced });
            }
            if !voters.contains(&replaced) {
                return Err(ChangeError::NotAVoter { id: replaced });
            }
        }

        let behind = self.lag_of(id);
        if behind > PROMOTE_LAG_MAX {
            return Err(ChangeError::Behind { id, behind });
        }
        if !self.peer_activity.is_reachable(id) {
            return Err(ChangeError::Unresponsive { id });
        }
        // However short the log is, a learner that's still waiting for a snapshot can't store it.
        if self.matched(id) == 0 {
            return Err(ChangeError::Behind { id, behind });
        }

        voters.retain(|voter| Some(*voter) != replacing);
        voters.push(id);
        check_voters(voters.len())?;
        self.check_quorum(&voters)?;

        let mut steps = vec![(ConfChangeType::AddNode, id)];
        steps.extend(replacing.map(|replaced| (ConfChangeType::RemoveNode, replaced)));
        Ok(Some(CheckedChange {
            steps,
            added: BTreeMap::new(),
        }))
    }

    fn check_remove(
        &self,
        id: ReplicaId,
        force: bool,
    ) -> Result<Option<CheckedChange>, ChangeError> {
        if self.membership().get(id).is_none() {
            return if self.membership().is_former_member(id) {
                Ok(None)
            } else {
                Err(ChangeError::NotAMember { id })
            };
        }

        let mut voters: Vec<_> = self.members.voters().collect();
        if voters == [id] {
            return Err(ChangeError::LastVoter { id });
        }
        if id == self.id() {
            return Err(ChangeError::IsLeader { id });
        }

        if voters.contains(&id) && !force {
            voters.retain(|voter| *voter != id);
            self.check_quorum(&voters)?;
        }
        let steps = vec![(ConfChangeType::RemoveNode, id)];
        Ok(Some(CheckedChange {
            steps,
            added: BTreeMap::new(),
        }))
    }

    /// Checks that enough of `voters` are reachable to form a quorum.
    fn check_quorum(&self, voters: &[ReplicaId]) -> Result<(), ChangeError> {
        let local_id = self.id();
        let unreachable: Vec<ReplicaId> = voters
            .iter()
            .copied()
            .filter(|id| *id != local_id && !self.peer_activity.is_reachable(*id))
            .collect();

        let needed = voters.len() / 2 + 1;
        let reachable = voters.len() - unreachable.len();
        if reachable >= needed {
            return Ok(());
        }
        Err(ChangeError::LosesQuorum {
            voters: voters.len(),
            reachable,
            needed,
            unreachable,
        })
    }

    /// Applies a committed change, after which Raft counts votes against the new configuration.
    pub(super) fn apply_change(
        &mut self,
        entry: &Entry,
        effects: &mut Effects,
    ) -> Result<(), FatalError> {
        let index = entry.index;
        if entry.get_entry_type() != EntryType::EntryConfChangeV2 {
            let reason = "unsupported legacy ConfChange format".to_owned();
            return Err(FatalError::MembershipChange { index, reason });
        }

        let change_entry = ConfChangeEntry::from_bytes(&entry.data)
            .map_err(|source| FatalError::UnreadableEntry { index, source })?;
        let invalid_change = |reason: String| FatalError::MembershipChange { index, reason };
        let roles = self
            .node
            .apply_conf_change(&change_entry.conf)
            .map_err(|error| invalid_change(error.to_string()))?;

        let mut membership = self.membership().clone();
        membership.apply(index, change_entry.added, &roles);
        if let Some(violation) = membership.violation(&roles) {
            return Err(invalid_change(violation));
        }
        self.set_membership(membership);
        effects.members_changed = true;

        let change = entry_cluster_change(entry)
            .map_err(|source| FatalError::UnreadableEntry { index, source })?;
        if let Some(change) = change {
            let change = self.registry.record(change);
            effects.events.push(Event::ClusterChanged(change));
        }

        if self.role() == Role::Leader {
            let proposal_id = ProposalId::from_bytes(&entry.context);
            let unconfirmed_change = self.unconfirmed_change.get_or_insert_default();
            if let Some(proposal_id) = proposal_id {
                unconfirmed_change.proposals.push(AppliedChange {
                    id: proposal_id,
                    index,
                });
            }
            // Only an empty entry appended after this change can confirm it.
            unconfirmed_change.confirmed_by = None;
        }
        Ok(())
    }

    /// Confirms that a majority knows about an applied membership change. The leader appends an
    /// empty entry, and reports the change as complete once that entry is applied.
    ///
    /// A new leader doesn't need to do this for changes that it applied before its election,
    /// because the first entry of its term confirms them.
    pub(super) fn confirm_change(&mut self, effects: &mut Effects) {
        if self.role() != Role::Leader {
            self.unconfirmed_change = None;
            return;
        }

        let applied = self.applied();
        let Some(change) = &mut self.unconfirmed_change else {
            return;
        };
        match change.confirmed_by {
            // Raft will append a second change to leave the joint configuration. Wait for that
            // change before appending the empty entry.
            None if self.members.is_joint() => {}
            None => {
                let local_id = ReplicaId(self.node.raft.id);
                let message = proposal_message(local_id, vec![Entry::default()]);
                // Raft drops proposals during a leadership transfer. In that case, either the next
                // leader's first entry confirms the change or a later round retries.
                if self.node.step(message).is_ok() {
                    change.confirmed_by = Some(self.node.raft.raft_log.last_index());
                }
            }
            Some(index) if index <= applied => {
                effects.completed_changes.append(&mut change.proposals);
                self.unconfirmed_change = None;
            }
            Some(_) => {}
        }
    }

    /// Steps down after this leader has been removed, and tells another voter to campaign
    /// immediately. Raft doesn't support a leader that isn't a member.
    pub(super) fn step_down(&mut self, effects: &mut Effects) {
        if self.role() != Role::Leader {
            return;
        }

        // Queue `MsgTimeoutNow` behind any messages waiting for the commit index to be persisted,
        // so that the successor learns of the commit before it campaigns.
        let timeout_now = self.timeout_now();
        let outgoing = if self.must_save_commit {
            &mut self.messages_awaiting_commit
        } else {
            &mut effects.messages
        };
        outgoing.extend(timeout_now);

        let term = self.term();
        self.node.raft.become_follower(term, INVALID_ID);
    }

    pub(super) fn set_membership(&mut self, membership: Membership) {
        self.node
            .mut_store()
            .set_join_indexes(membership.join_indexes());
        self.peer_activity.retain(|id| membership.get(id).is_some());
        let roles = self.node.raft.prs().conf().to_conf_state();
        self.members = Arc::new(Members::new(membership, roles));
    }

    /// Returns whether this replica has been removed. Peers may still need its vote, so it keeps
    /// running until [`crate::raft::removal`] allows it to stop.
    pub fn is_removed(&self) -> bool {
        let membership = self.membership();
        !membership.is_empty() && !membership.has(self.id(), self.disk_id)
    }

    /// Returns a fatal error if the loaded snapshot doesn't list this replica as a member.
    pub(super) fn check_membership(&self) -> Result<(), FatalError> {
        let id = self.id();
        if self.is_removed() {
            Err(FatalError::Removed { id })
        } else {
            Ok(())
        }
    }
}
