//! Describes a service's latest deploy and rollout for `status` and the console (pure).

use std::sync::Arc;

use trimtab_proto::internal::v1::RolloutCheckpoint;
use trimtab_proto::v1::{self, Alarm, DeployAnalysis, DescribeResponse};
use trimtab_registry::deploy::Analysis;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::rollout::Rollout;
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;
use trimtab_rollout::status::{self, RollbackAdvice};

use crate::convert;
use crate::monitor::alarms::deploy_advice;
use crate::monitor::describe_rollout;

/// What a service's deploy status is derived from, apart from its alarms.
#[derive(Debug, Default)]
pub(crate) struct DeployState {
    registry: Registry,
    /// See [`status::current_rollout`].
    rollout: Option<Arc<Rollout>>,
    /// The leader's checkpoint for `rollout`, if it was fetched.
    pub(super) latest_checkpoint: Option<RolloutCheckpoint>,
}

impl DeployState {
    pub(super) fn read(registry: &Registry, service: &Service) -> Self {
        Self {
            registry: registry.clone(),
            rollout: status::current_rollout(registry, service).cloned(),
            latest_checkpoint: None,
        }
    }

    pub(super) fn live_rollout(&self) -> Option<&Rollout> {
        self.rollout.as_deref().filter(|rollout| rollout.is_live())
    }

    pub(super) fn rollback_advice(
        &self,
        name: &ServiceName,
        group: &GroupName,
        alarms: &[Alarm],
    ) -> RollbackAdvice {
        let Some(service) = self.registry.service(name) else {
            return RollbackAdvice::Unavailable;
        };
        let checkpoint = self.latest_checkpoint.as_ref();
        status::rollback_advice(&self.registry, service, group, checkpoint, alarms)
    }

    /// Adds the deploy and rollout to a service's description, whose alarms must be complete.
    pub(super) fn describe(&self, name: &ServiceName, description: &mut DescribeResponse) {
        let Some(service) = self.registry.service(name) else {
            return;
        };

        if let Some(rollout) = &self.rollout {
            let latest = self.latest_checkpoint.clone();
            let alarms = &description.alarms;
            let described =
                describe_rollout::describe(&self.registry, rollout, latest, alarms, Some(name));
            if rollout.is_live() {
                deploy_advice::fill_in(&mut description.alarms, described.status());
            }
            description.rollout = Some(described);
        }
        description.deploy = self.describe_record(service, &description.alarms);
    }

    fn describe_record(&self, service: &Service, alarms: &[Alarm]) -> Option<v1::Deploy> {
        let deploy = service.deploy()?;
        let analysis = match deploy.analysis {
            Analysis::NotStarted => DeployAnalysis::NotStarted,
            Analysis::Live => DeployAnalysis::Live,
            Analysis::Passed => DeployAnalysis::Passed,
            Analysis::Skipped => DeployAnalysis::Skipped,
            Analysis::Stopped => DeployAnalysis::Stopped,
        };

        let canary = self
            .rollout
            .as_ref()
            .and_then(|rollout| rollout.canary(service.name()));
        let status = match canary {
            Some(canary) if canary.group == deploy.release => None,
            _ => status::for_deploy(&self.registry, service, alarms),
        };
        Some(v1::Deploy {
            group: deploy.release.to_string(),
            analysis: analysis.into(),
            rollback_weights: service
                .rollback_weights()
                .as_ref()
                .map(convert::weights)
                .unwrap_or_default(),
            status,
        })
    }
}
