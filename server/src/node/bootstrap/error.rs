//! Bootstrap errors.

use std::io;

use trimtab_registry::replica::ReplicaId;

use crate::raft::start::StartError;
use crate::raft::storage::error::readmit_steps;

/// An error creating or joining a cluster.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error("replica {id} was removed from the cluster. To bring it back, {}", readmit_steps(.id))]
    Removed { id: ReplicaId },
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("failed to bootstrap the replica: {0}")]
    Io(#[from] io::Error),
}

#[cfg(test)]
impl PartialEq for BootstrapError {
    fn eq(&self, other: &Self) -> bool {
        self.to_string() == other.to_string()
    }
}
