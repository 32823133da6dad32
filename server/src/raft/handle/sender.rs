//! Accepts Raft messages only from members.
//!
//! The certificate of a replica is not enough: the replica may have been removed, or never added.
//! But this replica may have been away while members changed, and a new one may lead. So an unknown
//! sender also counts if a known member, or the settings of this replica, name it.
//!
//! All members that this replica knows may have been replaced while it was away. Then none of them
//! answers, and the unknown sender counts. Otherwise the replica could never return, and a cluster
//! that needs its vote would have no leader.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use trimtab_registry::replica::ReplicaId;

use super::super::message::MessageError;
use super::Handle;
use crate::raft::membership::{Sender, could_change_without};

/// The id and the disk id of a sender that is not known as a member, and was accepted.
pub type VerifiedSender = Option<(ReplicaId, u64)>;

impl Handle {
    /// Checks the sender of Raft messages. Keep `verified` for the next messages of the same stream.
    ///
    /// # Errors
    ///
    /// When the sender is no member.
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

        // The stream has been checked already.
        if *verified == Some(sender) {
            return Ok(());
        }

        // The settings may still list a member that was removed, so they do not count for a former
        // member.
        let is_configured = !was_member && self.inner.peers.is_configured(id);
        if !is_configured {
            // If no member answers, all of them may have been replaced: see the module's comment.
            let is_accepted = self.is_known_to_peers(id).await.unwrap_or(may_be_replaced);
            if !is_accepted {
                return Err(MessageError::NotAMember { from: id });
            }
        }
        *verified = Some(sender);
        Ok(())
    }

    /// Whether another member names replica `id` as a voter. Only voters lead or ask for votes.
    /// `None`: no member answers.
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
