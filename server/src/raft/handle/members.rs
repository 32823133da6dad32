//! Membership changes and leadership transfers.

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};
use trimtab_registry::replica::ReplicaId;

use super::super::error::ProposeError;
use super::super::membership::Record;
use super::super::status::ConsensusStatus;
use super::{Handle, LEADER_TIMEOUT, OUTCOME_TIMEOUT};
use crate::raft::conf_change::{Change, LeaderTransferError};
use crate::raft::request::{Input, Priority, Reply};

/// The result of a successful membership change request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeOutcome {
    Applied,
    AlreadyInEffect,
}

impl Handle {
    /// Makes a membership change and waits until a majority of voters know about it.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::Members`] if the change is rejected, or [`ProposeError::NotLeader`]
    /// if this replica isn't the leader. In both cases nothing changed. After
    /// [`ProposeError::Unknown`], the change may have been applied.
    pub async fn change_members(
        &self,
        change: Change,
        record: Record,
    ) -> Result<ChangeOutcome, ProposeError> {
        let (reply, response): (Reply<Option<u64>>, _) = oneshot::channel();
        self.queue(Input::Change(change, record, reply), Priority::High)?;

        let deadline = Instant::now() + OUTCOME_TIMEOUT;
        let unknown_outcome = || ProposeError::Unknown {
            reason: format!("it did not complete within {} s", OUTCOME_TIMEOUT.as_secs()),
        };
        let applied = match timeout_at(deadline, response).await {
            Ok(Ok(result)) => result?,
            // A dropped reply channel means that the request was never dequeued.
            Ok(Err(_)) => return Err(self.stopped_error()),
            Err(_) => return Err(unknown_outcome()),
        };
        let Some(index) = applied else {
            return Ok(ChangeOutcome::AlreadyInEffect);
        };

        // The Raft thread replies mid-round, but doesn't publish its status until the round ends.
        // Wait for the status, so that the new membership is visible when this method returns.
        let mut status = self.inner.status.clone();
        let is_published =
            |status: &ConsensusStatus| status.applied >= index || status.fatal.is_some();
        match timeout_at(deadline, status.wait_for(is_published)).await {
            Ok(_) => Ok(ChangeOutcome::Applied),
            Err(_) => Err(unknown_outcome()),
        }
    }

    /// Transfers leadership to `to`, or to any other voter if `None`, and returns the new leader.
    pub async fn transfer_leadership(
        &self,
        to: Option<ReplicaId>,
    ) -> Result<ReplicaId, LeaderTransferError> {
        let (reply, response) = oneshot::channel();
        self.queue(Input::TransferLeadership(to, reply), Priority::High)
            .map_err(|_| LeaderTransferError::NotLeader)?;
        let started = response.await.map_err(|_| LeaderTransferError::NotLeader)?;
        started?;

        let local_id = self.id();
        if to == Some(local_id) {
            return Ok(local_id);
        }
        let mut status = self.inner.status.clone();
        let transferred = status.wait_for(|status| {
            let leader = status.leader().filter(|leader| *leader != local_id);
            leader.is_some_and(|leader| to.is_none_or(|to| to == leader))
        });
        // Drop the watch guard within this statement, since it can't be held across an await.
        let leader = match timeout(LEADER_TIMEOUT, transferred).await {
            Ok(Ok(status)) => status.leader(),
            Ok(Err(_)) | Err(_) => None,
        };
        let after = LEADER_TIMEOUT;
        leader.ok_or(LeaderTransferError::TimedOut { to, after })
    }

    /// Stops this replica after its removal has been confirmed.
    pub fn stop_after_removal(&self) {
        // Ignore a full queue, since the removal check retries until the replica stops.
        let _ = self.inner.inputs.try_send(Input::Removed);
    }
}
