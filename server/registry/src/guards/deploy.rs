//! Keeps deploy jobs from redeploying an old release or skipping past an unfinished bake.

use crate::model::command::Change;
use crate::model::group::GroupState;
use crate::model::name::GroupName;
use crate::model::rejection::DeployRejection;
use crate::model::route::Weights;
use crate::model::service::Service;

impl Service {
    /// Checks that `group` can be a canary: it's the active deploy, or can start a new one.
    pub(crate) fn check_can_be_canary(
        &self,
        group: &GroupName,
        change: &Change,
    ) -> Result<(), DeployRejection> {
        let has_other_deploy = self.active_deploy().is_some() && !self.is_deployed(group);
        match self.group_state(group) {
            Some(GroupState::Active) if has_other_deploy => Err(self.not_deployed(group)),
            Some(GroupState::Standby) if !change.redeploy => Err(DeployRejection::Standby {
                service: self.name().clone(),
                group: group.clone(),
                successor: self.successor_of(group),
            }),
            _ => Ok(()),
        }
    }

    /// Rejects weights that raise the active deploy's share while it's waiting for a verdict.
    pub(crate) fn check_verdict(&self, new: &Weights) -> Result<(), DeployRejection> {
        match self
            .active_deploy()
            .filter(|deploy| deploy.awaits_verdict())
        {
            Some(deploy) if new.get(&deploy.release) > self.weight(&deploy.release) => {
                Err(DeployRejection::NotPassed {
                    service: self.name().clone(),
                    group: deploy.release.clone(),
                })
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn not_deployed(&self, group: &GroupName) -> DeployRejection {
        DeployRejection::NotDeployed {
            service: self.name().clone(),
            group: group.clone(),
            successor: self.successor_of(group),
        }
    }

    fn successor_of(&self, group: &GroupName) -> Option<GroupName> {
        let deploy = self.active_deploy()?;
        self.is_rollback_target(group)
            .then(|| deploy.release.clone())
    }
}
