//! The peer address book.

use std::collections::BTreeMap;

use trimtab_registry::replica::ReplicaId;

use super::{Contact, Peer};

/// Peer addresses by origin. An address announced by the peer takes precedence over the local
/// configuration, which takes precedence over the log.
#[derive(Debug, Default)]
pub(super) struct AddressBook {
    /// The other members, each at its highest-precedence address.
    pub(super) members: BTreeMap<ReplicaId, Peer>,
    /// Senders that aren't known members, tracked so that this replica can reply to them.
    pub(super) non_members: BTreeMap<ReplicaId, Peer>,
    /// Addresses announced by members that have moved.
    pub(super) announced: BTreeMap<ReplicaId, Contact>,
    /// Addresses from the local configuration.
    pub(super) configured: BTreeMap<ReplicaId, String>,
}

/// Whether to reply to a sender that has a member's ID but a different disk ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyTo {
    /// Only reply if the disk ID matches.
    KnownDisk,
    /// Reply regardless of disk ID. The sender may have become the leader after a membership change
    /// that this replica hasn't applied yet.
    AnyDisk,
}

/// How an announced address affects the address book.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AddressUpdate {
    Unchanged,
    /// The sender is the known member, but replies for its replica ID were going to a non-member
    /// that used the same ID. They should now go to the member again.
    Returned,
    /// A member's address changed.
    Moved,
    /// The sender isn't a known member.
    NonMember,
}

impl AddressBook {
    pub(super) fn classify_update(
        &self,
        id: ReplicaId,
        contact: &Contact,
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
            // The sender has this member's replica ID but a different disk ID, so it's a different
            // replica. Track it as a non-member, and leave the member's address alone.
            Some(_) if reply_to == ReplyTo::AnyDisk && is_new => AddressUpdate::NonMember,
            None if is_new => AddressUpdate::NonMember,
            Some(_) | None => AddressUpdate::Unchanged,
        }
    }
}
