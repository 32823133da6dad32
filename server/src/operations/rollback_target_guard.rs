//! Rejects tearing down a release that may soon be needed for a rollback.

use tonic::Status;
use trimtab_proto::v1::{Alarm, DescribeRequest};
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_rollout::status::blocks_teardown;

use crate::errors::overridable_rejection;
use crate::operations::Operations;

impl Operations {
    /// Rejects the teardown if the group's successor has an error rate or latency alarm, or hasn't
    /// passed its latest bake.
    pub(super) async fn check_rollback_target(
        &self,
        name: &ServiceName,
        group: &GroupName,
    ) -> Result<(), Status> {
        let registry = self.cluster.raft.registry();
        let Some(service) = registry.service(name) else {
            return Ok(());
        };
        let Some(deploy) = service
            .deploy()
            .filter(|_| service.is_rollback_target(group))
        else {
            return Ok(());
        };

        let successor = &deploy.release;
        let problem = if deploy.awaits_verdict() {
            format!("{successor} didn't pass its latest bake or rollout")
        } else if let Some(alarm) = self.find_alarm(name, successor).await? {
            format!("service {name} has an alarm: {}", alarm.message)
        } else {
            return Ok(());
        };

        let message = format!(
            "{group} may be needed for a rollback because {problem}. To roll back now: trimtab \
             rollback {name} {successor}"
        );
        Err(overridable_rejection("ignore_alarms", message))
    }

    async fn find_alarm(
        &self,
        service: &ServiceName,
        group: &GroupName,
    ) -> Result<Option<Alarm>, Status> {
        let request = DescribeRequest {
            service: service.to_string(),
        };
        let status = self.monitor.describe(request).await?;

        let mut alarms = status.alarms.into_iter();
        Ok(alarms.find(|alarm| blocks_teardown(alarm, group)))
    }
}
