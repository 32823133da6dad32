//! Describes a service's latest deploy and rollout for `status` and the console (pure).

use std::collections::HashMap;
use std::sync::Arc;

use trimtab_proto::internal::v1::RolloutCheckpoint;
use trimtab_proto::v1::{self, Alarm, DeployAnalysis, DeployStatus, DescribeResponse};
use trimtab_registry::deploy::Analysis;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::revision::Revision;
use trimtab_registry::rollout::Rollout;
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;
use trimtab_rollout::current_checkpoint;
use trimtab_rollout::status::{self, ErrorRates, RollbackAdvice};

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

/// The statuses of the rollouts in a page of services. All of a rollout's services share one.
pub(super) struct RolloutStatuses {
    alarms_by_service: HashMap<String, Vec<Alarm>>,
    error_rates: ErrorRates,
    by_id: HashMap<Revision, (RolloutCheckpoint, DeployStatus)>,
}

impl RolloutStatuses {
    /// Takes the alarms and error rates from `services`. If a service is listed twice, the later
    /// entry wins.
    pub(super) fn new<'a>(services: impl Iterator<Item = &'a DescribeResponse> + Clone) -> Self {
        let error_rates = ErrorRates::of(services.clone());
        let mut alarms_by_service = HashMap::new();
        for service in services {
            if service.alarms.is_empty() {
                alarms_by_service.remove(&service.service);
            } else {
                alarms_by_service.insert(service.service.clone(), service.alarms.clone());
            }
        }
        Self {
            alarms_by_service,
            error_rates,
            by_id: HashMap::new(),
        }
    }

    fn get(
        &mut self,
        deploy: &DeployState,
        rollout: &Rollout,
    ) -> &(RolloutCheckpoint, DeployStatus) {
        self.by_id.entry(rollout.id).or_insert_with(|| {
            let canaries = rollout.canaries.iter();
            let alarms =
                canaries.filter_map(|canary| self.alarms_by_service.get(canary.service.as_str()));
            let alarms: Vec<_> = alarms.flatten().cloned().collect();

            let checkpoint = current_checkpoint(rollout, deploy.latest_checkpoint.clone());
            let status = status::for_rollout(
                &deploy.registry,
                rollout,
                &checkpoint,
                &alarms,
                &self.error_rates,
            );
            (checkpoint, status)
        })
    }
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
        error_rates: &ErrorRates,
    ) -> RollbackAdvice {
        let Some(service) = self.registry.service(name) else {
            return RollbackAdvice::Unavailable;
        };
        let checkpoint = self.latest_checkpoint.as_ref();
        status::rollback_advice(
            &self.registry,
            service,
            group,
            checkpoint,
            alarms,
            error_rates,
        )
    }

    /// Adds the deploy and rollout to a service's description, whose alarms must be complete.
    pub(super) fn describe(
        &self,
        name: &ServiceName,
        description: &mut DescribeResponse,
        statuses: &mut RolloutStatuses,
    ) {
        let Some(service) = self.registry.service(name) else {
            return;
        };

        if let Some(rollout) = &self.rollout {
            let (checkpoint, status) = statuses.get(self, rollout);
            let described = describe_rollout::with_status(
                &self.registry,
                rollout,
                checkpoint,
                status.clone(),
                Some(name),
            );
            if rollout.is_live() {
                deploy_advice::fill_in(&mut description.alarms, described.status());
            }
            description.rollout = Some(described);
        }
        description.deploy =
            self.describe_record(service, &description.alarms, &statuses.error_rates);
    }

    fn describe_record(
        &self,
        service: &Service,
        alarms: &[Alarm],
        error_rates: &ErrorRates,
    ) -> Option<v1::Deploy> {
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
            _ => status::for_deploy(&self.registry, service, alarms, error_rates),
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
