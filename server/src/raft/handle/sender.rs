//! Verifies that Raft messages come from cluster members.
//!
//! A replica certificate doesn't prove membership, because its holder may have been removed or
//! never added. However, this replica may have missed a membership change, and the new member may
//! now be the leader. An unknown sender is therefore accepted in three cases:
//!
//! - The sender appears in the local configuration.
//! - A known member vouches for the sender.
//! - No known member responds, and all of them could have been replaced while this replica was
//!   down. Rejecting the sender would keep this replica from ever rejoining, and a cluster that
//!   needs this replica's vote couldn't elect a leader.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use trimtab_registry::replica::ReplicaId;

use super::super::message::MessageError;
use super::Handle;
use crate::raft::membership::{Sender, could_change_without};

/// The replica and disk IDs of an unknown sender that has already been accepted on a stream.
pub type VerifiedSender = Option<(ReplicaId, u64)>;

impl Handle {
    /// Verifies the sender of Raft messages. Reuse `verified` across a stream to cache the result.
    ///
    /// # Errors
    ///
    /// Returns [`MessageError::NotAMember`] if the sender can't be verified.
    pub async fn check_sender(
        &self,
        sender: (ReplicaId, u64),
        verified: &mut VerifiedSender,
    ) -> Result<(), MessageError> {
        let (id, disk_id) = sender;
        let (was_member, may_be_replaced) = {
            let status = self.inner.status.borrow();
            let membership = &status.members.membership;
            let was_member = match membership.sender(id, disk_id) {
                Sender::Member => return Ok(()),
                Sender::Removed => return Err(MessageError::NotAMember { from: id }),
                Sender::Unknown => membership.is_former_member(id),
            };
            (
                was_member,
                could_change_without(self.id(), &status.members.roles),
            )
        };

        // This sender was already verified earlier in the stream.
        if *verified == Some(sender) {
            return Ok(());
        }

        // A configured peer is normally trusted. Former members are the exception, because the
        // configuration may have been written before they were removed.
        let is_configured = !was_member && self.inner.peers.is_configured(id);
        if !is_configured {
            // If no member responds, they may all have been replaced (see the module docs).
            let is_accepted = self.is_known_to_peers(id).await.unwrap_or(may_be_replaced);
            if !is_accepted {
                return Err(MessageError::NotAMember { from: id });
            }
        }
        *verified = Some(sender);
        Ok(())
    }

    /// Returns whether any other member lists `id` as a voter, or `None` if none respond. Learners
    /// don't matter here because they never lead or request votes.
    async fn is_known_to_peers(&self, id: ReplicaId) -> Option<bool> {
        let peers = &self.inner.peers;
        let members = peers.ids().into_iter().filter(|member| *member != id);
        let mut responses: FuturesUnordered<_> =
            members.map(|member| peers.identify(member)).collect();

        let mut is_known = None;
        while let Some(response) = responses.next().await {
            let Ok(response) = response else { continue };
            if response.cluster_id != self.cluster_id() {
                continue;
            }
            if response.voters.iter().any(|voter| voter.replica_id == id.0) {
                return Some(true);
            }
            is_known = Some(false);
        }
        is_known
    }
}
