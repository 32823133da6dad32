//! Membership changes: checked by the leader, applied by every replica.
//!
//! [`Replica::propose_change`] accepts one change at a time. To move a vote from one member to
//! another, Raft uses a joint configuration: both the old and the new voters must agree. The
//! leader, or the next one, ends it automatically.
//!
//! A change is complete when a majority of the new voters have its commit index on disk. A replica
//! without that commit index counts votes by the old members. If the leader failed then, the others
//! might not reach a majority of the old voters. The new configuration must tolerate that failure.
//! So the leader appends an empty entry when it has applied a change. A replica that stores this
//! entry also stores that the change before it is committed.

use std::collections::BTreeMap;

use raft::eraftpb::{ConfChangeType, Entry, EntryType, Message, MessageType};

use super::super::membership::{MEMBERS_MAX, Record};
use super::*;
use crate::raft::conf_change::{
    Change, ChangeError, ChangeProposal, ConfChangeEntry, LeaderTransferError, PROMOTE_LAG_MAX,
    check_voters, entry_cluster_change,
};
use trimtab_registry::event::Event;
use trimtab_registry::text::Identity;

/// A change of members that has passed the leader's checks.
struct CheckedChange {
    /// What Raft does, and to which replica.
    steps: Vec<(ConfChangeType, ReplicaId)>,
    /// The members that the change adds, by id.
    added: BTreeMap<ReplicaId, Member>,
}

/// A change that this leader has applied, until a majority has stored that it is committed. See
/// [`Replica::confirm_change`].
#[derive(Debug, Default)]
pub(super) struct UnconfirmedChange {
    /// The proposals of the change, and the index at which each was applied.
    proposals: Vec<(ProposalId, u64)>,
    /// The index of the empty entry after the change.
    confirmed_by: Option<u64>,
}

impl Replica {
    /// The members, and which of them vote.
    pub fn members(&self) -> &Arc<Members> {
        &self.members
    }

    pub fn membership(&self) -> &Membership {
        &self.members.membership
    }

    /// Voters and learners. In a joint configuration also the old voters.
    pub fn roles(&self) -> &ConfState {
        &self.members.roles
    }

    pub fn is_only_voter(&self) -> bool {
        self.members.voters().eq([self.id()]) && !self.members.is_joint()
    }

    /// Whether a change of members is in progress. A new leader may not know it exactly.
    pub fn is_changing(&self) -> bool {
        self.node.raft.has_pending_conf()
            || self.members.is_joint()
            || self.unconfirmed_change.is_some()
    }

    /// Appends a change of members. When it is complete, [`Effects::changed`] contains this id,
    /// unless this replica loses the leadership first.
    ///
    /// # Errors
    ///
    /// When this replica does not lead, another change is in progress, or a check refuses the
    /// change. Then nothing was done.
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
                self.check_remove(*id, false)?
            }
            Change::RemoveDisk { .. } => None,
        };
        // A check returns `None` if the change was made before, so a request can be repeated.
        let Some(CheckedChange { steps, added }) = checked else {
            return Ok(ChangeProposal::Unchanged);
        };

        let logged = ConfChangeEntry::new(&steps, added, Some(record));
        let mut entry = Entry {
            data: logged.to_bytes(),
            context: Bytes::copy_from_slice(&proposal_id.to_bytes()),
            ..Entry::default()
        };
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.id().0;
        message.set_entries(vec![entry]);
        self.node.step(message).map_err(|_| ChangeError::Full)?;

        // If another change is pending, Raft appends an empty entry instead and reports no error.
        // Only the index of the pending change shows whether the new entry is this change.
        if self.node.raft.pending_conf_index == self.last_index() {
            Ok(ChangeProposal::Appended)
        } else {
            Err(ChangeError::InProgress)
        }
    }

    /// Transfers the leadership to `to`, or to the voter with the longest log among those that are
    /// reachable. The transfer ends when another replica leads, or silently after an election
    /// timeout. Does nothing if `to` is this replica.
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

    /// The voter that takes over the leadership.
    pub(super) fn successor(&self) -> Option<ReplicaId> {
        self.members
            .voters()
            .filter(|id| *id != self.id())
            .max_by_key(|id| (self.peer_activity.is_reachable(*id), self.matched(*id)))
    }

    /// The number of entries that a member lacks, as far as this leader knows. A member of which
    /// the leader knows nothing lacks the whole log.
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
        member: &Member,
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

        for (other, known) in members.iter() {
            if known.disk_id == member.disk_id {
                return Err(ChangeError::DiskTaken { id, other });
            }
            if known.address == member.address {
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
            // The request is a repetition, unless the voter that it replaces is still a member.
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

    /// Applies a committed change. From now on Raft counts votes by the new members.
    pub(super) fn apply_change(
        &mut self,
        entry: &Entry,
        effects: &mut Effects,
    ) -> Result<(), FatalError> {
        let index = entry.index;
        if entry.get_entry_type() != EntryType::EntryConfChangeV2 {
            let reason = "it has the older form, which was never written".to_owned();
            return Err(FatalError::MembershipChange { index, reason });
        }

        let logged = ConfChangeEntry::from_bytes(&entry.data)
            .map_err(|source| FatalError::UnreadableEntry { index, source })?;
        let impossible = |reason: String| FatalError::MembershipChange { index, reason };
        let roles = self
            .node
            .apply_conf_change(&logged.conf)
            .map_err(|error| impossible(error.to_string()))?;

        let mut membership = self.membership().clone();
        membership.apply(index, logged.added, &roles);
        if let Some(violation) = membership.violation(&roles) {
            return Err(impossible(violation));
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
                unconfirmed_change.proposals.push((proposal_id, index));
            }
            // Only an empty entry that is appended after this change can confirm it.
            unconfirmed_change.confirmed_by = None;
        }
        Ok(())
    }

    /// Makes a majority of the voters store that the applied change is committed. For a new leader
    /// its first entry is enough: it follows all changes that the leader had applied.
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
            // Raft ends a joint configuration with another change. The empty entry must follow that
            // one.
            None if self.members.is_joint() => {}
            None => {
                let mut message = Message::default();
                message.set_msg_type(MessageType::MsgPropose);
                message.from = self.node.raft.id;
                message.set_entries(vec![Entry::default()]);
                // Raft refuses the entry during a transfer of the leadership. Then the first entry
                // of the next leader confirms the change, or a later round tries again.
                if self.node.step(message).is_ok() {
                    change.confirmed_by = Some(self.node.raft.raft_log.last_index());
                }
            }
            Some(index) if index <= applied => {
                effects.changed.append(&mut change.proposals);
                self.unconfirmed_change = None;
            }
            Some(_) => {}
        }
    }

    /// Ends the leadership of a leader that was removed: Raft cannot continue with a leader that is
    /// not a member. Another voter starts an election at once.
    pub(super) fn step_down(&mut self, effects: &mut Effects) {
        if self.role() != Role::Leader {
            return;
        }

        // While other messages wait for the commit index to be written, the resignation waits
        // behind them. The successor should learn of the commit before it starts its election.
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
        self.node.mut_store().set_joined(membership.since());
        self.peer_activity.retain(|id| membership.get(id).is_some());
        let roles = self.node.raft.prs().conf().to_conf_state();
        self.members = Arc::new(Members::new(membership, roles));
    }

    /// Whether this replica was removed. It runs until [`crate::raft::removal`] allows it to stop,
    /// because others may still need its vote.
    pub fn is_removed(&self) -> bool {
        let membership = self.membership();
        !membership.is_empty() && !membership.has(self.id(), self.disk_id)
    }

    /// Stops the replica when a snapshot does not name it as a member.
    pub(super) fn check_membership(&self) -> Result<(), FatalError> {
        let id = self.id();
        if self.is_removed() {
            Err(FatalError::Removed { id })
        } else {
            Ok(())
        }
    }
}
