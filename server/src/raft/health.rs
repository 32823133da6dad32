//! Replica health, the single source of truth for probes and client streams.

use crate::raft::serving::Serving;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The fatal error that stopped Raft, if any. The process exits after such an error.
    pub failure: Option<String>,
    /// Whether the replica has caught up with the commit index at least once since startup.
    pub has_caught_up: bool,
    pub serving: Serving,
    /// Whether there has been no leader for longer than an election takes.
    pub has_no_quorum: bool,
}

impl Health {
    /// Returns `false` if the replica has failed and must be restarted.
    pub fn is_live(&self) -> bool {
        self.failure.is_none()
    }

    /// Returns whether clients should use this replica.
    ///
    /// A replica stays ready after quorum loss, since an orchestrator would otherwise take every
    /// replica out of rotation at the same time.
    pub fn is_ready(&self) -> bool {
        self.is_live() && self.has_caught_up && self.serving == Serving::Yes
    }

    /// Returns whether this replica is cut off from updates, in which case callers should try
    /// another.
    pub fn is_isolated(&self) -> bool {
        self.has_no_quorum || self.serving != Serving::Yes
    }
}
