//! Changes members and transfers the leadership.

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};
use trimtab_registry::replica::ReplicaId;

use super::super::error::ProposeError;
use super::super::membership::Record;
use super::super::status::ConsensusStatus;
use super::{Handle, LEADER_TIMEOUT, OUTCOME_TIMEOUT};
use crate::raft::conf_change::{Change, LeaderTransferError};
use crate::raft::request::{Input, Priority, Reply};

impl Handle {
    /// Changes the members, if this replica leads. Returns false if nothing had to be changed. When
    /// it returns, a majority of the voters know the change.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Members`] when the change is refused, and [`ProposeError::NotLeader`] when
    /// another replica leads. Then nothing was done. After [`ProposeError::Unknown`] the change may
    /// have been made.
    pub async fn change_members(
        &self,
        change: Change,
        record: Record,
    ) -> Result<bool, ProposeError> {
        let (reply, response): (Reply<Option<u64>>, _) = oneshot::channel();
        self.queue(Input::Change(change, record, reply), Priority::High)?;

        let deadline = Instant::now() + OUTCOME_TIMEOUT;
        let unknown = || ProposeError::Unknown {
            reason: format!("it was not made within {} s", OUTCOME_TIMEOUT.as_secs()),
        };
        let applied = match timeout_at(deadline, response).await {
            Ok(Ok(result)) => result?,
            // Dropped without an answer: the request was never taken from the queue.
            Ok(Err(_)) => return Err(self.stopped()),
            Err(_) => return Err(unknown()),
        };
        let Some(index) = applied else {
            return Ok(false);
        };

        // The answer is sent during a round, and the status is published after it. Callers read the
        // new members from the status, so wait until the status includes the change.
        let mut status = self.inner.status.clone();
        let is_published =
            |status: &ConsensusStatus| status.applied >= index || status.fatal.is_some();
        match timeout_at(deadline, status.wait_for(is_published)).await {
            Ok(_) => Ok(true),
            Err(_) => Err(unknown()),
        }
    }

    /// Transfers the leadership to `to`, or to any other voter. Returns the new leader.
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
        // The guard must not outlive this statement: it cannot cross an await.
        let leader = match timeout(LEADER_TIMEOUT, transferred).await {
            Ok(Ok(status)) => status.leader(),
            Ok(Err(_)) | Err(_) => None,
        };
        let after = LEADER_TIMEOUT;
        leader.ok_or(LeaderTransferError::TimedOut { to, after })
    }

    /// Stops this replica, which was removed and is not needed any more.
    pub fn removed(&self) {
        // A full queue is no problem: the caller calls this again until the replica has stopped.
        let _ = self.inner.inputs.try_send(Input::Removed);
    }
}
