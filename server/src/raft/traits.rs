//! The storage and transport interfaces that a Raft node depends on.

use raft::eraftpb::{HardState, Message};

use super::membership::Membership;
use crate::raft::request::Completion;
use crate::raft::storage::error::StorageError;
use crate::raft::storage::records::{LogPosition, SnapshotFile};
use crate::raft::storage::recovery::PersistedState;
use crate::raft::storage::store::{Round, Storage};
use crate::raft::transport::stream::PeerStreams;

/// Durable storage for a replica. The simulation wraps [`Storage`] to inject faults.
pub trait ReplicaStorage {
    fn storage(&mut self) -> &mut Storage;

    fn reopen(&mut self) -> Result<(), StorageError> {
        Storage::reopen(self.storage())
    }

    fn load(&mut self) -> Result<Option<PersistedState>, StorageError> {
        Storage::load(self.storage())
    }

    fn save(&mut self, round: Round<'_>) -> Result<(), StorageError> {
        Storage::save(self.storage(), round)
    }

    fn compact(
        &mut self,
        snapshot: SnapshotFile,
        base: LogPosition,
        hard_state: &HardState,
    ) -> Result<(), StorageError> {
        Storage::compact(self.storage(), snapshot, base, hard_state)
    }
}

impl ReplicaStorage for Storage {
    fn storage(&mut self) -> &mut Storage {
        self
    }
}

/// Sends messages to other replicas. Delivery is best effort, since Raft retransmits as needed.
pub trait Transport {
    /// Sends a message to the replica in its `to` field. Must not block.
    fn send(&mut self, message: Message);

    /// Updates the members' addresses and disk IDs.
    fn set_members(&mut self, membership: &Membership);

    /// Delivers results to proposers in this process.
    fn complete(&mut self, completions: Vec<Completion>) {
        completions.into_iter().for_each(Completion::send);
    }
}

impl Transport for PeerStreams {
    fn send(&mut self, message: Message) {
        PeerStreams::send(self, message);
    }

    fn set_members(&mut self, membership: &Membership) {
        PeerStreams::set_members(
            self,
            membership.iter().map(|(id, member)| (id, member.clone())),
        );
    }

    fn complete(&mut self, completions: Vec<Completion>) {
        PeerStreams::wake_on_runtime(self, completions.len(), move || {
            completions.into_iter().for_each(Completion::send);
        });
    }
}
