//! Reads and lists rollouts, including the leader's latest analysis.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tonic::Status;
use trimtab_proto::internal::v1::{RolloutCheckpoint, RolloutCheckpointsRequest};
use trimtab_proto::metrics_endpoint;
use trimtab_proto::v1::get_rollout_request::Key;
use trimtab_proto::v1::{
    self, Alarm, GetRolloutRequest, GetRolloutResponse, ListRolloutsRequest, ListRolloutsResponse,
};
use trimtab_registry::limits::ENDED_ROLLOUTS_MAX;
use trimtab_registry::name::ServiceName;
use trimtab_registry::rejection::{Invalid, Rejection, RolloutRejection};
use trimtab_registry::revision::Revision;
use trimtab_registry::rollout::Rollout;
use trimtab_registry::state::Registry;
use trimtab_rollout::status::ErrorRates;

use crate::callers::kind;
use crate::errors::{from_invalid, from_rejection};
use crate::monitor::Monitor;
use crate::monitor::describe_rollout::describe;
use crate::monitor::overview::service_alarms;

/// Timeout for querying peers while describing a rollout.
const PEER_TIMEOUT: Duration = Duration::from_millis(500);

type Checkpoints = BTreeMap<u64, RolloutCheckpoint>;

struct RegistryRead {
    registry: Registry,
    possibly_stale: bool,
}

impl Monitor {
    /// Describes one rollout.
    pub(crate) async fn get_rollout(
        &self,
        request: GetRolloutRequest,
    ) -> Result<GetRolloutResponse, Status> {
        let RegistryRead {
            registry,
            possibly_stale,
        } = self.read_registry().await?;

        let rollouts = registry.rollouts();
        let lookup = match &request.key {
            Some(Key::Id(id)) => rollouts
                .get(Revision(*id))
                .ok_or(RolloutRejection::Unknown(Revision(*id))),
            Some(Key::Service(name)) => {
                let service = self.require_service(&registry, name)?;
                let newest = rollouts.for_service(&service).next();
                newest.ok_or(RolloutRejection::NoRollout(service))
            }
            None => {
                return Err(from_invalid(Invalid::new(
                    "key",
                    "",
                    "must be a service name or rollout ID",
                )));
            }
        };
        let stored_rollout = lookup
            .map_err(|rejection| self.unknown_rollout_error(rejection.into(), possibly_stale))?;

        // Commands that follow a rollout ask for it by ID twice a second. Until it has an outcome,
        // spare them whatever requires querying every replica.
        let has_outcome = !stored_rollout.is_live() || stored_rollout.is_held();
        let is_polled = matches!(request.key, Some(Key::Id(_))) && !has_outcome;
        let alarms = if is_polled {
            self.cached_alarms()
        } else {
            self.current_alarms(stored_rollout).await
        };

        let mut rollout = self
            .describe_rollouts(&registry, &[stored_rollout], &alarms)
            .await
            .pop();
        if let Some(rollout) = &mut rollout
            && !is_polled
        {
            self.warn_about_unreported_traffic(rollout).await;
        }

        Ok(GetRolloutResponse {
            rollout,
            possibly_stale,
        })
    }

    /// Lists live and recent rollouts, optionally filtered by service.
    pub(crate) async fn list_rollouts(
        &self,
        request: ListRolloutsRequest,
    ) -> Result<ListRolloutsResponse, Status> {
        let RegistryRead {
            registry,
            possibly_stale,
        } = self.read_registry().await?;
        let rollouts = registry.rollouts();
        let mut listed: Vec<&Arc<Rollout>> = if request.service.is_empty() {
            open_and_recent_rollouts(&registry)
        } else {
            let service = self.require_service(&registry, &request.service)?;
            rollouts.for_service(&service).collect()
        };
        listed.sort_by_key(|rollout| std::cmp::Reverse(rollout.id));

        Ok(ListRolloutsResponse {
            rollouts: self
                .describe_rollouts(&registry, &listed, &self.cached_alarms())
                .await,
            possibly_stale,
        })
    }

    /// Returns up to `limit` live and recent rollouts from local state, newest first.
    pub(super) async fn recent_rollouts(&self, limit: usize, alarms: &[Alarm]) -> Vec<v1::Rollout> {
        let registry = self.cluster.raft.registry();
        let mut listed = open_and_recent_rollouts(&registry);
        listed.sort_by_key(|rollout| std::cmp::Reverse(rollout.id));
        listed.truncate(limit);
        self.describe_rollouts(&registry, &listed, alarms).await
    }

    /// Returns the leader's checkpoint for the service's rollout, if one is under analysis.
    pub(super) async fn latest_checkpoint(
        &self,
        registry: &Registry,
        service: &ServiceName,
    ) -> Option<RolloutCheckpoint> {
        let id = registry.rollouts().under_analysis(service)?.id.0;
        self.leader_checkpoints(vec![id]).await?.remove(&id)
    }

    /// Returns the services' alarms from the cached status, which may be a few seconds old.
    pub(crate) fn cached_alarms(&self) -> Vec<Alarm> {
        let status = self.last_status();
        status.map_or_else(Vec::new, |status| service_alarms(&status.services))
    }

    /// Returns the services' error rates from the cached status, which may be a few seconds old.
    pub(crate) fn cached_error_rates(&self) -> ErrorRates {
        let status = self.last_status();
        ErrorRates::of(status.iter().flat_map(|status| &status.services))
    }

    /// Returns the alarms of a rollout's services, or the cached ones if the replicas are slow.
    async fn current_alarms(&self, rollout: &Rollout) -> Vec<Alarm> {
        let services: Vec<_> = rollout
            .canaries
            .iter()
            .map(|canary| canary.service.clone())
            .collect();
        match timeout(PEER_TIMEOUT, self.describe_named(&services)).await {
            Ok(Ok(services)) => services
                .into_iter()
                .flat_map(|service| service.alarms)
                .collect(),
            Ok(Err(_)) | Err(_) => self.cached_alarms(),
        }
    }

    /// Returns the registry and whether it may be stale.
    ///
    /// Uses a read barrier when possible. Otherwise, a script could start a rollout and then read
    /// back the previous rollout.
    async fn read_registry(&self) -> Result<RegistryRead, Status> {
        self.cluster.require_caught_up()?;
        let is_current = !self.cluster.possibly_stale()
            && self.cluster.raft.operator_read_barrier().await.is_ok();
        Ok(RegistryRead {
            registry: self.cluster.raft.registry(),
            possibly_stale: !is_current,
        })
    }

    fn require_service(&self, registry: &Registry, name: &str) -> Result<ServiceName, Status> {
        let service = ServiceName::parse(name).map_err(from_invalid)?;
        match registry.service(&service) {
            Some(_) => Ok(service),
            None => Err(self.cluster.unknown_service(&service)),
        }
    }

    /// Builds the error for an unknown rollout. A stale replica can't be sure that the rollout
    /// doesn't exist, so it returns `UNAVAILABLE`.
    fn unknown_rollout_error(&self, rejection: Rejection, possibly_stale: bool) -> Status {
        if !possibly_stale {
            return from_rejection(rejection);
        }
        Status::unavailable(format!(
            "rollout not found, but replica {} has no leader and may be stale; try another replica",
            self.cluster.id
        ))
    }

    pub(crate) async fn describe_rollouts(
        &self,
        registry: &Registry,
        rollouts: &[&Arc<Rollout>],
        alarms: &[Alarm],
    ) -> Vec<v1::Rollout> {
        let open = rollouts.iter().filter(|rollout| rollout.is_open());
        let mut current = self
            .leader_checkpoints(open.map(|rollout| rollout.id.0).collect())
            .await;

        let error_rates = self.cached_error_rates();
        let descriptions = rollouts.iter().map(|rollout| {
            let checkpoint = current
                .as_mut()
                .and_then(|checkpoints| checkpoints.remove(&rollout.id.0));
            let mut description = describe(registry, rollout, checkpoint, alarms, &error_rates);
            if current.is_none() && rollout.is_live() {
                let warning = "the leader is unavailable; showing values from the last checkpoint";
                description.warnings.push(warning.to_owned());
            }
            description
        });
        descriptions.collect()
    }

    /// Fetches the leader's current checkpoints for `ids`. Returns `None` if no leader responds.
    async fn leader_checkpoints(&self, ids: Vec<u64>) -> Option<Checkpoints> {
        let leader = self.cluster.raft.status().borrow().leader();
        if ids.is_empty() || leader == Some(self.cluster.id) {
            return Some(local_checkpoints(self, &ids));
        }

        let request = RolloutCheckpointsRequest { ids };
        let response = self
            .cluster
            .peers
            .query(leader?, PEER_TIMEOUT, &request)
            .await;
        Some(response.ok()?.checkpoints)
    }

    /// Adds a warning if canary analysis can't see some traffic. This happens when a caller doesn't
    /// report load and the service's instances don't expose metrics.
    ///
    /// The check is skipped if the replicas don't respond in time.
    pub(crate) async fn warn_about_unreported_traffic(&self, rollout: &mut v1::Rollout) {
        let names = rollout.targets.iter().map(|target| target.service.parse());
        let services: Vec<ServiceName> = names.flatten().collect();
        let collect = self.callers.ack_collector.collect(&services);
        let Ok(callers) = timeout(PEER_TIMEOUT, collect).await else {
            return;
        };

        let registry = self.cluster.raft.registry();
        for service in &services {
            let has_metrics = || {
                registry
                    .service(service)
                    .into_iter()
                    .flat_map(|service| service.instances())
                    .any(|instance| instance.metadata().get(metrics_endpoint::KEY).is_some())
            };
            let non_reporting = callers
                .callers_of(service)
                .find(|caller| kind::profile(caller).lacks_load_reports);
            if let Some(non_reporting) = non_reporting
                && !has_metrics()
            {
                rollout.warnings.push(format!(
                    "{service} has {} callers, which don't report load, so canary analysis can't \
                     see their traffic. Start instances with --metrics to include it",
                    non_reporting.kind
                ));
            }
        }
    }
}

/// Returns the current checkpoints for `ids`. Empty unless this replica is the leader.
pub(crate) fn local_checkpoints(monitor: &Monitor, ids: &[u64]) -> Checkpoints {
    let controller = monitor.analysis.lock();
    let checkpoint = |id: &u64| Some((*id, controller.as_ref()?.checkpoint(Revision(*id))?));
    ids.iter().filter_map(checkpoint).collect()
}

fn open_and_recent_rollouts(registry: &Registry) -> Vec<&Arc<Rollout>> {
    let rollouts = registry.rollouts();
    let ended = rollouts.closed().take(ENDED_ROLLOUTS_MAX);
    rollouts.open().chain(ended).collect()
}
