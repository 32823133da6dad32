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

/// Identifies the sender of a Raft message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SenderId {
    pub id: ReplicaId,
    pub disk_id: u64,
}

/// An unknown sender that has already been accepted on a stream.
pub type VerifiedSender = Option<SenderId>;

/// What the other members report about an unknown sender.
enum PeerVerdict {
    /// At least one member lists the sender as a voter.
    Voter,
    /// None of the members that responded lists the sender as a voter.
    NotAVoter,
    NoResponse,
}

impl Handle {
    /// Verifies the sender of Raft messages. Reuse `verified` across a stream to cache the result.
    ///
    /// # Errors
    ///
    /// Returns [`MessageError::NotAMember`] if the sender can't be verified.
    pub async fn check_sender(
        &self,
        sender: SenderId,
        verified: &mut VerifiedSender,
    ) -> Result<(), MessageError> {
        let SenderId { id, disk_id } = sender;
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
            let is_accepted = match self.ask_peers_about(id).await {
                PeerVerdict::Voter => true,
                PeerVerdict::NotAVoter => false,
                // The members may all have been replaced (see the module docs).
                PeerVerdict::NoResponse => may_be_replaced,
            };
            if !is_accepted {
                return Err(MessageError::NotAMember { from: id });
            }
        }
        *verified = Some(sender);
        Ok(())
    }

    /// Asks the other members whether `id` is a voter. Learners don't matter here because they
    /// never lead or request votes.
    async fn ask_peers_about(&self, id: ReplicaId) -> PeerVerdict {
        let peers = &self.inner.peers;
        let members = peers.ids().into_iter().filter(|member| *member != id);
        let mut responses: FuturesUnordered<_> =
            members.map(|member| peers.identify(member)).collect();

        let mut verdict = PeerVerdict::NoResponse;
        while let Some(response) = responses.next().await {
            let Ok(response) = response else { continue };
            if response.cluster_id != self.cluster_id() {
                continue;
            }
            if response.voters.iter().any(|voter| voter.replica_id == id.0) {
                return PeerVerdict::Voter;
            }
            verdict = PeerVerdict::NotAVoter;
        }
        verdict
    }
}
