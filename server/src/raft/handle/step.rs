//! Accepts Raft messages from other replicas.

use std::sync::atomic::Ordering;
use std::sync::mpsc::TrySendError;

use raft::eraftpb::Message;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use trimtab_proto::internal::v1::RaftRequest;
use trimtab_registry::replica::ReplicaId;

use super::super::error::DeliverError;
use super::super::message::{self, MessageError};
use super::{Handle, RETRY_BACKOFF};
use crate::raft::membership::Contact;
use crate::raft::node::{decode_snapshot_message, is_accepted_from_any_sender};
use crate::raft::request::Input;
use crate::raft::storage::records::Identity;
use crate::raft::transport::ReplyTo;

/// Number of attempts to queue a received snapshot, spaced [`RETRY_BACKOFF`] apart.
const INSTALL_ATTEMPTS: u32 = 100;

impl Handle {
    /// Checks that a message is addressed to this replica, cluster and data directory.
    pub fn check_receiver(&self, to: Identity) -> Result<(), MessageError> {
        let local = self.inner.identity;
        if (to.replica(), to.cluster_id) != (local.replica(), local.cluster_id) {
            return Err(MessageError::Misdirected {
                found: to.replica(),
                found_cluster: to.cluster_id,
                expected: local.replica(),
                expected_cluster: local.cluster_id,
            });
        }
        if to.disk_id != local.disk_id {
            return Err(MessageError::DiskMismatch {
                id: local.replica(),
                found: to.disk_id,
                expected: local.disk_id,
            });
        }
        Ok(())
    }

    /// Queues Raft messages from a peer. If the queue is full, they are dropped and counted, and
    /// Raft retransmits as needed.
    pub fn step(&self, request: RaftRequest) -> Result<(), DeliverError> {
        let to = Identity {
            replica_id: request.to_replica,
            cluster_id: request.cluster_id,
            disk_id: request.to_disk,
        };
        self.check_receiver(to)?;

        let from = ReplicaId(request.from_replica);
        let messages = request
            .messages
            .into_iter()
            .map(|message| self.check_envelope(from, message::decode(message)?))
            .collect::<Result<Vec<_>, _>>()?;
        let count = messages.len() as u64;

        // Decide whether to reply to a sender whose disk ID we don't recognize. A follower may have
        // missed a membership change, so it replies to any leader or candidate with a current or
        // later term. A leader knows the full membership, so it only replies to known disk IDs.
        let (term, is_leader) = {
            let status = self.inner.status.borrow();
            (status.term, status.is_leader())
        };
        let may_lead = messages.iter().any(|message| {
            is_accepted_from_any_sender(message.get_msg_type()) && message.term >= term
        });
        let contact = Contact {
            address: request.from_address,
            disk_id: request.from_disk,
        };
        let reply_to = if may_lead && !is_leader {
            ReplyTo::AnyDisk
        } else {
            ReplyTo::KnownDisk
        };
        self.inner.peers.learn_address(from, contact, reply_to);

        let input = Input::Step {
            from_disk: request.from_disk,
            messages,
        };
        match self.inner.inputs.try_send(input) {
            Ok(()) => Ok(()),
            Err(TrySendError::Full(_)) => {
                let dropped = &self.inner.shared.dropped_messages;
                dropped.fetch_add(count, Ordering::Relaxed);
                Ok(())
            }
            Err(TrySendError::Disconnected(_)) => Err(self.not_delivered_error()),
        }
    }

    /// Decodes and queues a snapshot message assembled by a
    /// [`crate::raft::snapshot_receiver::SnapshotReceiver`].
    pub async fn install(&self, from_disk: u64, message: Message) -> Result<(), DeliverError> {
        message::check(&message)?;
        let message = self.check_envelope(ReplicaId(message.from), message)?;

        let decoding = spawn_blocking(move || {
            let state = decode_snapshot_message(&message)?;
            Ok::<_, MessageError>((message, state))
        });
        let decoded = decoding.await.map_err(|_| self.not_delivered_error())?;
        let (message, state) = decoded?;

        // Other messages are dropped if the queue is full, but a snapshot waits for room.
        // Otherwise, the leader would have to resend the entire snapshot.
        let mut input = Input::Install {
            from_disk,
            message: Box::new(message),
            state: Box::new(state),
        };
        for _ in 0..INSTALL_ATTEMPTS {
            match self.inner.inputs.try_send(input) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Full(returned)) => input = returned,
                Err(TrySendError::Disconnected(_)) => return Err(self.not_delivered_error()),
            }
            sleep(RETRY_BACKOFF).await;
        }
        Err(DeliverError::Full)
    }

    /// Checks that `message` was sent by `from` and is addressed to this replica.
    fn check_envelope(&self, from: ReplicaId, message: Message) -> Result<Message, MessageError> {
        if message.to != self.id().0 {
            return Err(MessageError::Misdirected {
                found: ReplicaId(message.to),
                found_cluster: self.cluster_id(),
                expected: self.id(),
                expected_cluster: self.cluster_id(),
            });
        }
        if message.from != from.0 {
            return Err(MessageError::NotAMember {
                from: ReplicaId(message.from),
            });
        }
        Ok(message)
    }
}
