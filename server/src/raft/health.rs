//! The health of this replica. Probes and streams all follow this one value.

use crate::raft::serving::Serving;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The error with which Raft has stopped. The process then ends.
    pub failure: Option<String>,
    /// Whether the replica has had all committed changes at least once since its start.
    pub has_caught_up: bool,
    pub serving: Serving,
    /// Whether there has been no leader for longer than an election takes.
    pub has_no_quorum: bool,
}

impl Health {
    /// False if only a restart can help.
    pub fn is_live(&self) -> bool {
        self.failure.is_none()
    }

    /// Whether clients should use this replica. A replica without a quorum stays ready, because an
    /// orchestrator would otherwise take all replicas out at once.
    pub fn is_ready(&self) -> bool {
        self.is_live() && self.has_caught_up && self.serving == Serving::Yes
    }

    /// Whether this replica gets no changes, so that callers should look for one that does.
    pub fn is_isolated(&self) -> bool {
        self.has_no_quorum || self.serving != Serving::Yes
    }
}
