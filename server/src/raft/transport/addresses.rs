//! The addresses of peers by source, most trusted first: the peer itself, the settings, the member
//! list.

use std::collections::BTreeMap;

use trimtab_registry::replica::ReplicaId;

use super::{Member, Peer};

/// Addresses by source. The address that a member announces is newer than the configuration of this
/// replica, and that is newer than the log.
#[derive(Debug, Default)]
pub(super) struct AddressBook {
    /// The other members, each at its most trusted address.
    pub(super) members: BTreeMap<ReplicaId, Peer>,
    /// Senders that are not known as members, so that their messages can be answered.
    pub(super) non_members: BTreeMap<ReplicaId, Peer>,
    /// The addresses that members have announced after they moved.
    pub(super) announced: BTreeMap<ReplicaId, Member>,
    /// The addresses from the settings of this replica.
    pub(super) configured: BTreeMap<ReplicaId, String>,
}

/// Whether a sender gets answers although the member with its id has another data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyTo {
    /// Only a sender with the known disk id gets answers.
    KnownDisk,
    /// The sender gets answers with any disk id, because it may lead after a change of members that
    /// this replica has not applied.
    AnyDisk,
}

/// The effect of an announced address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AddressUpdate {
    Unchanged,
    /// The member with this id is back, after another replica used its id.
    Returned,
    /// A member has another address.
    Moved,
    /// The sender is not known as a member.
    NonMember,
}

impl AddressBook {
    pub(super) fn classify_update(
        &self,
        id: ReplicaId,
        contact: &Member,
        reply_to: ReplyTo,
    ) -> AddressUpdate {
        let non_member = self.non_members.get(&id);
        let is_new = non_member.is_none_or(|non_member| non_member.contact != *contact);
        match self.members.get(&id) {
            Some(member) if member.contact.disk_id == contact.disk_id => {
                if member.contact.address != contact.address {
                    AddressUpdate::Moved
                } else if non_member.is_some() {
                    AddressUpdate::Returned
                } else {
                    AddressUpdate::Unchanged
                }
            }
            // A sender with another disk id is not the member, and must not change the member's
            // address. At most it is answered as a non-member.
            Some(_) if reply_to == ReplyTo::AnyDisk && is_new => AddressUpdate::NonMember,
            None if is_new => AddressUpdate::NonMember,
            Some(_) | None => AddressUpdate::Unchanged,
        }
    }
}
