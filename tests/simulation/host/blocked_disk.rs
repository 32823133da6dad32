//! A disk stall that blocks the Raft thread while the rest of the replica keeps running.

use trimtab_registry::replica::ReplicaId;
use trimtab_server::raft::error::FatalError;
use trimtab_server::raft::serving::Serving;

use super::Host;
use crate::planted::PlantedBug;

impl Host {
    /// Starts queuing Raft inputs instead of processing them.
    pub(crate) fn block(&mut self) {
        self.blocked_inputs.get_or_insert_default();
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked_inputs.is_some()
    }

    /// Ends the stall and processes the queued inputs.
    pub(crate) fn unblock(&mut self) -> Result<(), FatalError> {
        let mut inputs = self.blocked_inputs.take().into_iter().flatten();
        self.engine.report_stall();
        inputs.try_for_each(|input| self.round(vec![input], 0))
    }

    /// Returns the leader's ID if this replica is healthy and caught up.
    pub(crate) fn leader_if_current(&self) -> Option<ReplicaId> {
        let works = !self.is_blocked() && !self.is_halted && !self.replica().is_stuck();
        (works && self.is_caught_up && self.leader_id != ReplicaId::NONE).then_some(self.leader_id)
    }

    /// Updates whether this replica may serve, given the leader that its peers would report.
    pub(crate) fn check_serving(&mut self, leader_of_others: Option<ReplicaId>) {
        let is_unnoticed =
            self.is_blocked() && self.setup.planted == Some(PlantedBug::BlockedDiskUnnoticed);
        let is_current = self.leader_if_current().is_some() || is_unnoticed;
        let (now, leads) = (self.uptime(), self.is_leader());
        if self.is_caught_up
            && self.serving_check.observe(now, is_current, leads)
            && let Some(leader) = leader_of_others
        {
            self.serving_check.record_current_peer(now, leader);
        }
    }

    pub(super) fn serving(&self) -> Serving {
        self.serving_check.serving(self.uptime())
    }

    /// Returns whether the replica has callers that it hasn't warned about stale views.
    pub(crate) fn keeps_callers(&self) -> bool {
        !self.cut_off && !self.streams.is_empty()
    }
}
