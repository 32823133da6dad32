//! The registry's state for a Rollout's service.

use std::time::Duration;

use trimtab_admin::percent::TOTAL_BASIS_POINTS;
use trimtab_proto::v1::{DescribeResponse, GroupState, GroupStatus, Rollout, RolloutState};

use crate::argo::revert::LastDeploy;

#[derive(Debug, Default)]
pub(super) struct ServiceState {
    pub(super) status: DescribeResponse,
    /// The service's rollouts, newest first.
    pub(super) rollouts: Vec<Rollout>,
    /// Time since the last route change. This and `last_deploy` are only populated while Argo is
    /// deploying and no rollout is live.
    pub(super) route_age: Duration,
    pub(super) last_deploy: Option<LastDeploy>,
}

pub(super) fn is_live(rollout: &Rollout) -> bool {
    !matches!(
        rollout.state(),
        RolloutState::Completed
            | RolloutState::RolledBack
            | RolloutState::TakenOver
            | RolloutState::Passed
            | RolloutState::NotAnalyzed
    )
}

impl ServiceState {
    /// Returns the latest rollout and its canary group.
    pub(super) fn latest_rollout(&self) -> Option<(&Rollout, &str)> {
        let rollout = self.rollouts.first()?;
        let target = rollout
            .targets
            .iter()
            .find(|target| target.service == self.status.service)?;
        Some((rollout, &target.canary))
    }

    /// Returns the latest rollout if it completed and its canary still receives all traffic.
    pub(super) fn completed_rollout(&self) -> Option<&Rollout> {
        let (rollout, canary) = self.latest_rollout()?;
        (rollout.state() == RolloutState::Completed && self.has_all_traffic(canary))
            .then_some(rollout)
    }

    pub(super) fn group(&self, name: &str) -> Option<&GroupStatus> {
        self.status.group(name)
    }

    pub(super) fn is_rolled_back(&self, name: &str) -> bool {
        self.group(name)
            .is_some_and(|group| group.state() == GroupState::RolledBack)
    }

    /// Returns whether a rollout was started for Argo's current pause.
    pub(super) fn has_started(&self, pause: Option<&String>) -> bool {
        let mut reasons = self.rollouts.iter().map(|rollout| &rollout.reason);
        reasons.any(|reason| Some(reason) == pause)
    }

    pub(super) fn weight(&self, group: &str) -> u32 {
        self.status.route().weight(group)
    }

    pub(super) fn has_all_traffic(&self, group: &str) -> bool {
        self.weight(group) == TOTAL_BASIS_POINTS
    }
}
