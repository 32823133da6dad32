//! Cluster membership and the cluster ID.
//!
//! A member is identified by its replica ID *and* its disk ID, a random number generated when its
//! data directory is created. A replica that restarts with an empty directory has forgotten its
//! votes, and the new disk ID keeps peers from mistaking it for the original member.

use std::collections::BTreeMap;

use raft::eraftpb::ConfState;
use trimtab_registry::cluster_changes::ClusterChange;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::revision::Revision;
use trimtab_registry::text::{Actor, Author, Identity, Reason};
use trimtab_registry::timestamp::Timestamp;

pub use crate::raft::transport::Contact;

/// Maximum number of voters. Any more would slow down every write for no practical gain in safety.
pub const VOTERS_MAX: usize = 9;

/// Maximum number of members, including learners. The leader replicates every entry to each one.
pub const MEMBERS_MAX: usize = 32;

/// Maximum address length, enough for a DNS name and a port.
pub const ADDRESS_BYTES_MAX: usize = 261;

/// Number of removed members to remember. A member that has dropped off the list is still rejected,
/// but the error doesn't say that it was removed.
const REMOVED_MAX: usize = 64;

/// The membership recorded in the log, which is identical on all replicas at the same applied
/// index. Voter and learner roles are tracked separately in [`ConfState`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Membership {
    #[prost(btree_map = "uint64, message", tag = 1)]
    members: BTreeMap<u64, MemberEntry>,
    /// The [`REMOVED_MAX`] most recently removed members, oldest first.
    #[prost(message, repeated, tag = 2)]
    removed: Vec<Removed>,
    /// If this cluster was restored from a snapshot, the ID of the cluster that saved the snapshot.
    /// Otherwise 0.
    #[prost(fixed64, tag = 3)]
    restored_from: u64,
}

/// The history record for a membership change.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Record {
    /// A human-readable description of the change.
    #[prost(string, tag = 1)]
    pub description: String,
    /// The user or tool that made the change, as reported by the client.
    #[prost(string, tag = 2)]
    pub actor: String,
    #[prost(string, tag = 3)]
    pub reason: String,
    /// The time of the request, in milliseconds since the Unix epoch.
    #[prost(uint64, tag = 4)]
    pub at_ms: u64,
    /// The client's authenticated identity. Empty without TLS.
    #[prost(string, tag = 5)]
    pub identity: String,
    /// See [`ClusterChange::removed_replica`].
    #[prost(uint64, optional, tag = 6)]
    pub removed_replica: Option<u64>,
}

impl Record {
    /// Converts the record to a history entry at `revision`. Its fields were validated before being
    /// written to the log.
    pub(super) fn applied_at(self, revision: Revision) -> ClusterChange {
        ClusterChange {
            revision,
            at: Timestamp::from_millis(self.at_ms),
            description: self.description,
            author: Author {
                actor: Actor::parse(&self.actor).unwrap_or_default(),
                identity: Identity::parse(&self.identity).unwrap_or_default(),
            },
            reason: Reason::parse(&self.reason).unwrap_or_default(),
            removed_replica: self.removed_replica.map(ReplicaId),
        }
    }
}

/// The membership status of a Raft message's sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    Member,
    /// The sender was removed, and its data directory can never rejoin.
    Removed,
    /// The sender isn't a known member, but may have been added by an entry that hasn't been
    /// applied here yet.
    Unknown,
}

/// Returns whether the other replicas could have changed the membership while replica `id` was
/// down. `roles` is the last configuration that `id` applied.
///
/// They could have if the other voters form a quorum, which is always true when `id` is a learner.
/// One of the other learners also counts as a voter. That's because `id` may have stored the
/// learner's promotion but never heard that the promotion committed.
pub fn could_change_without(id: ReplicaId, roles: &ConfState) -> bool {
    let may_be_promoted = roles.learners.iter().find(|learner| **learner != id.0);
    let voters = || roles.voters.iter().chain(may_be_promoted);
    let other_voters = voters().filter(|voter| **voter != id.0).count();
    other_voters > voters().count() / 2
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct MemberEntry {
    #[prost(message, required, tag = 1)]
    member: Contact,
    /// The index of the entry that added the member.
    #[prost(uint64, tag = 2)]
    since: u64,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct Removed {
    #[prost(uint64, tag = 1)]
    id: u64,
    #[prost(fixed64, tag = 2)]
    disk_id: u64,
    #[prost(string, tag = 3)]
    address: String,
}

impl Membership {
    /// Creates the initial membership, effective from index 1. `restored_from` is the original
    /// cluster's ID when restoring a snapshot, and 0 otherwise.
    pub fn new(initial_members: &BTreeMap<ReplicaId, Contact>, restored_from: u64) -> Self {
        let mut membership = Self {
            restored_from,
            ..Self::default()
        };
        for (id, member) in initial_members {
            membership.add(*id, member.clone(), 1);
        }
        membership
    }

    /// If this cluster was restored from a snapshot, returns the ID of the cluster that saved the
    /// snapshot. Otherwise returns 0.
    pub fn restored_from(&self) -> u64 {
        self.restored_from
    }

    pub fn get(&self, id: ReplicaId) -> Option<&Contact> {
        self.members.get(&id.0).map(|entry| &entry.member)
    }

    pub fn iter(&self) -> impl Iterator<Item = (ReplicaId, &Contact)> {
        self.members
            .iter()
            .map(|(id, entry)| (ReplicaId(*id), &entry.member))
    }

    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Returns whether there are no members, as on a replica awaiting its first snapshot.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns whether `id` is a member with the given disk ID.
    pub fn has(&self, id: ReplicaId, disk_id: u64) -> bool {
        self.get(id).is_some_and(|member| member.disk_id == disk_id)
    }

    /// Returns whether `disk_id` belonged to a removed member, and so can never rejoin.
    pub fn was_removed(&self, disk_id: u64) -> bool {
        self.removed
            .iter()
            .any(|removed| removed.disk_id == disk_id)
    }

    /// Classifies a Raft message's sender.
    ///
    /// A joining replica knows no members until it receives its first snapshot. Until then, it
    /// treats every sender as a member so that the leader can deliver the snapshot.
    pub fn sender(&self, id: ReplicaId, disk_id: u64) -> Sender {
        if self.is_empty() || self.has(id, disk_id) {
            Sender::Member
        } else if self.was_removed(disk_id) {
            Sender::Removed
        } else {
            Sender::Unknown
        }
    }

    /// Returns whether `id` was removed and hasn't been reused.
    pub(super) fn is_former_member(&self, id: ReplicaId) -> bool {
        self.get(id).is_none() && self.removed.iter().any(|removed| removed.id == id.0)
    }

    /// Returns the address that `id` had when it was last removed.
    pub fn former_address(&self, id: ReplicaId) -> Option<&str> {
        let removed = self.removed.iter().rfind(|removed| removed.id == id.0)?;
        Some(&removed.address)
    }

    /// Returns the log index at which each member was added.
    pub(super) fn join_indexes(&self) -> impl Iterator<Item = (ReplicaId, u64)> + '_ {
        self.members
            .iter()
            .map(|(id, entry)| (ReplicaId(*id), entry.since))
    }

    /// Applies the membership change at `index`, inserting `added` and removing members that are no
    /// longer in `conf`.
    pub(super) fn apply(
        &mut self,
        index: u64,
        added: BTreeMap<ReplicaId, Contact>,
        conf: &ConfState,
    ) {
        for (id, member) in added {
            self.add(id, member, index);
        }

        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in ids
            .into_iter()
            .filter(|id| !contains_member(conf, ReplicaId(*id)))
        {
            if let Some(entry) = self.members.remove(&id) {
                let Contact { address, disk_id } = entry.member;
                self.removed.push(Removed {
                    id,
                    disk_id,
                    address,
                });
            }
        }

        let excess = self.removed.len().saturating_sub(REMOVED_MAX);
        self.removed.drain(..excess);
    }

    fn add(&mut self, id: ReplicaId, member: Contact, since: u64) {
        self.members.insert(id.0, MemberEntry { member, since });
    }

    /// Describes any invalid member or inconsistency with Raft's configuration.
    pub(super) fn violation(&self, conf: &ConfState) -> Option<String> {
        if let Some(id) = all_ids(conf).find(|id| self.get(*id).is_none()) {
            return Some(format!("replica {id} has no address"));
        }
        if let Some(id) = self
            .members
            .keys()
            .find(|id| !contains_member(conf, ReplicaId(**id)))
        {
            return Some(format!("replica {id} is neither a voter nor a learner"));
        }
        self.iter()
            .find_map(|(id, member)| member_violation(id, member))
    }
}

/// The cluster's members and their Raft roles.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// Addresses and disk IDs.
    pub membership: Membership,
    /// Voters and learners. Each list is sorted.
    pub roles: ConfState,
}

impl Members {
    pub(super) fn new(membership: Membership, mut roles: ConfState) -> Self {
        // Raft returns IDs in arbitrary order, so sort them to make comparisons meaningful.
        roles.voters.sort_unstable();
        roles.learners.sort_unstable();
        roles.voters_outgoing.sort_unstable();
        roles.learners_next.sort_unstable();
        Self { membership, roles }
    }

    pub fn is_learner(&self, id: ReplicaId) -> bool {
        self.roles.learners.contains(&id.0)
    }

    /// Returns whether `id` is one of [`Self::voters`].
    pub fn is_voter(&self, id: ReplicaId) -> bool {
        self.roles.voters.contains(&id.0)
    }

    /// Returns the voters in ascending order. In a joint configuration, these are the incoming
    /// voters.
    pub fn voters(&self) -> impl Iterator<Item = ReplicaId> + Clone + '_ {
        self.roles.voters.iter().copied().map(ReplicaId)
    }

    /// Returns whether Raft is in a joint configuration.
    pub fn is_joint(&self) -> bool {
        !self.roles.voters_outgoing.is_empty()
    }
}

/// Returns the reason a member is invalid, if any.
pub(super) fn member_violation(id: ReplicaId, member: &Contact) -> Option<String> {
    if id == ReplicaId::NONE || member.disk_id == 0 {
        return Some(format!(
            "replica ID ({id}) and disk ID ({:016x}) must both be nonzero",
            member.disk_id
        ));
    }

    let length = member.address.len();
    if length == 0 || length > ADDRESS_BYTES_MAX {
        return Some(format!(
            "replica {id}'s address has an invalid length ({length} bytes)"
        ));
    }
    None
}

/// Returns whether `id` is a learner, an incoming voter or an outgoing voter in `conf`.
pub(super) fn contains_member(conf: &ConfState, id: ReplicaId) -> bool {
    all_ids(conf).any(|member_id| member_id == id)
}

fn all_ids(conf: &ConfState) -> impl Iterator<Item = ReplicaId> + '_ {
    let lists = [&conf.voters, &conf.learners, &conf.voters_outgoing];
    lists.into_iter().flatten().copied().map(ReplicaId)
}

/// Describes any problem with `conf` that would make Raft panic.
pub(super) fn conf_state_violation(conf: &ConfState) -> Option<&'static str> {
    let lists = [
        &conf.voters,
        &conf.learners,
        &conf.voters_outgoing,
        &conf.learners_next,
    ];
    for list in lists {
        let mut ids = list.clone();
        ids.sort_unstable();
        ids.dedup();
        if ids.len() != list.len() || ids.first() == Some(&0) {
            return Some("member IDs must be nonzero and appear only once per role");
        }
    }

    let overlap = |list: &[u64], other: &[u64]| list.iter().any(|id| other.contains(id));
    if conf.voters.is_empty() {
        return Some("there must be at least one voter");
    }
    if overlap(&conf.learners, &conf.voters) || overlap(&conf.learners, &conf.voters_outgoing) {
        return Some("a replica cannot be both a voter and a learner");
    }

    let only_outgoing_are_demoted = conf
        .learners_next
        .iter()
        .all(|id| conf.voters_outgoing.contains(id));
    if overlap(&conf.learners_next, &conf.voters) || !only_outgoing_are_demoted {
        return Some("only outgoing voters can become learners");
    }
    if conf.auto_leave && conf.voters_outgoing.is_empty() {
        return Some("auto_leave requires a joint configuration");
    }
    None
}

/// Returns the cluster ID, a nonzero XXH3-64 hash of the initial members' replica and disk IDs. The
/// cluster ID is unique because disk IDs are random.
pub fn cluster_id(initial_members: &BTreeMap<ReplicaId, Contact>) -> u64 {
    let mut bytes = Vec::with_capacity(initial_members.len() * 16);
    for (id, member) in initial_members {
        bytes.extend_from_slice(&id.0.to_le_bytes());
        bytes.extend_from_slice(&member.disk_id.to_le_bytes());
    }
    trimtab_proto::checksum(&bytes).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(disk_id: u64) -> Contact {
        Contact {
            address: format!("replica-{disk_id}:1"),
            disk_id,
        }
    }

    fn initial_members(list: &[(u64, u64)]) -> BTreeMap<ReplicaId, Contact> {
        let members = list
            .iter()
            .map(|(id, disk)| (ReplicaId(*id), member(*disk)));
        members.collect()
    }

    fn conf(voters: &[u64], learners: &[u64]) -> ConfState {
        ConfState::from((voters.to_vec(), learners.to_vec()))
    }

    #[test]
    fn membership_can_change_without_a_replica_if_the_rest_have_a_quorum() {
        let without_1 =
            |voters, learners| could_change_without(ReplicaId(1), &conf(voters, learners));
        assert!(without_1(&[1, 2, 3], &[]));
        assert!(without_1(&[2], &[1]));
        assert!(without_1(&[2, 3], &[1]));
        assert!(without_1(&[1, 2], &[3]));
        assert!(!without_1(&[1, 2], &[]));
        assert!(!without_1(&[1], &[2, 3]));
        assert!(!without_1(&[], &[]));
    }

    #[test]
    fn cluster_id_depends_only_on_initial_replica_and_disk_ids() {
        let of = |list: &[(u64, u64)]| cluster_id(&initial_members(list));
        let one = of(&[(1, 7), (2, 8)]);
        assert_eq!(one, of(&[(2, 8), (1, 7)]));
        assert_ne!(one, of(&[(1, 7), (2, 9)]));
        assert_ne!(one, of(&[(1, 7), (3, 8)]));
        assert_ne!(one, of(&[(1, 7)]));
        let mut moved = initial_members(&[(1, 7), (2, 8)]);
        moved.insert(
            ReplicaId(2),
            Contact {
                address: "elsewhere:1".to_owned(),
                disk_id: 8,
            },
        );
        assert_eq!(one, cluster_id(&moved));
    }

    #[test]
    fn removed_disk_is_remembered_and_its_replica_id_can_be_reused() {
        let mut membership = Membership::new(&initial_members(&[(1, 11), (2, 12)]), 0);
        membership.apply(5, BTreeMap::new(), &conf(&[1], &[]));
        assert!(membership.was_removed(12));
        assert!(membership.is_former_member(ReplicaId(2)));
        membership.apply(6, initial_members(&[(2, 22)]), &conf(&[1], &[2]));
        assert!(membership.has(ReplicaId(2), 22));
        assert!(!membership.has(ReplicaId(2), 12));
        assert!(membership.was_removed(12));
        assert!(!membership.is_former_member(ReplicaId(2)));
        assert_eq!(membership.sender(ReplicaId(2), 22), Sender::Member);
        assert_eq!(membership.sender(ReplicaId(2), 12), Sender::Removed);
        assert_eq!(membership.sender(ReplicaId(2), 32), Sender::Unknown);
        assert_eq!(membership.sender(ReplicaId(3), 13), Sender::Unknown);
        assert_eq!(
            Membership::default().sender(ReplicaId(3), 13),
            Sender::Member
        );
        let since: Vec<_> = membership.join_indexes().collect();
        assert_eq!(since, [(ReplicaId(1), 1), (ReplicaId(2), 6)]);
    }

    #[test]
    fn number_of_remembered_removed_disks_is_limited() {
        let mut membership = Membership::new(&initial_members(&[(1, 11)]), 0);
        for disk in 100..200 {
            membership.apply(disk, initial_members(&[(2, disk)]), &conf(&[1], &[2]));
            membership.apply(disk, BTreeMap::new(), &conf(&[1], &[]));
        }
        assert!(!membership.was_removed(135));
        assert!(membership.was_removed(136));
        assert!(membership.was_removed(199));
    }

    #[test]
    fn members_without_address_or_role_are_rejected() {
        let membership = Membership::new(&initial_members(&[(1, 11), (2, 12)]), 0);
        assert_eq!(membership.violation(&conf(&[1], &[2])), None);
        assert!(membership.violation(&conf(&[1], &[])).is_some());
        assert!(membership.violation(&conf(&[1, 2, 3], &[])).is_some());
        let nowhere = Membership::new(&initial_members(&[(1, 0)]), 0);
        assert!(nowhere.violation(&conf(&[1], &[])).is_some());
    }

    #[test]
    fn invalid_roles_are_rejected() {
        let joint = |change: fn(&mut ConfState)| {
            let mut conf = conf(&[1, 2, 3], &[5]);
            conf.voters_outgoing = vec![1, 2, 4];
            conf.learners_next = vec![4];
            conf.auto_leave = true;
            change(&mut conf);
            conf_state_violation(&conf)
        };
        assert_eq!(joint(|_| {}), None);
        assert_eq!(conf_state_violation(&conf(&[1], &[2])), None);
        for change in [
            |conf: &mut ConfState| conf.voters.clear(),
            |conf: &mut ConfState| conf.voters.push(1),
            |conf: &mut ConfState| conf.voters.push(0),
            |conf: &mut ConfState| conf.learners.push(1),
            |conf: &mut ConfState| conf.learners.push(4),
            |conf: &mut ConfState| conf.learners_next.push(1),
            |conf: &mut ConfState| conf.learners_next.push(9),
            |conf: &mut ConfState| {
                conf.voters_outgoing.clear();
                conf.learners_next.clear();
            },
        ] {
            assert!(joint(change).is_some());
        }
    }
}
