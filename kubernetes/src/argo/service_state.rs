//! What the registry knows about the service of a Rollout (pure).

use std::time::Duration;

use trimtab_admin::percent::TOTAL_BASIS_POINTS;
use trimtab_proto::v1::{DescribeResponse, GroupState, GroupStatus, Rollout, RolloutState};

#[derive(Debug, Default)]
pub(super) struct ServiceState {
    pub(super) status: DescribeResponse,
    /// The rollouts of the service, the newest first.
    pub(super) rollouts: Vec<Rollout>,
    /// The time since the last change of the route. Only known while Argo waits, and the new
    /// release has all calls.
    pub(super) route_age: Duration,
}

pub(super) fn is_live(rollout: &Rollout) -> bool {
    !matches!(
        rollout.state(),
        RolloutState::Completed | RolloutState::RolledBack | RolloutState::TakenOver
    )
}

impl ServiceState {
    /// The newest rollout, and its canary.
    pub(super) fn latest_rollout(&self) -> Option<(&Rollout, &str)> {
        let rollout = self.rollouts.first()?;
        let target = rollout
            .targets
            .iter()
            .find(|target| target.service == self.status.service)?;
        Some((rollout, &target.canary))
    }

    /// The rollout that has given its canary all calls, if that still has them.
    pub(super) fn completed(&self) -> Option<&Rollout> {
        let (rollout, canary) = self.latest_rollout()?;
        (rollout.state() == RolloutState::Completed && self.has_all_traffic(canary))
            .then_some(rollout)
    }

    pub(super) fn group(&self, name: &str) -> Option<&GroupStatus> {
        self.status.groups.iter().find(|group| group.name == name)
    }

    pub(super) fn is_rolled_back(&self, name: &str) -> bool {
        self.group(name)
            .is_some_and(|group| group.state() == GroupState::RolledBack)
    }

    pub(super) fn weight(&self, group: &str) -> u32 {
        let found = self
            .status
            .route()
            .weights
            .iter()
            .find(|weight| weight.group == group);
        found.map_or(0, |weight| weight.basis_points)
    }

    pub(super) fn has_all_traffic(&self, group: &str) -> bool {
        self.weight(group) == TOTAL_BASIS_POINTS
    }
}
