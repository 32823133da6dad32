//! Rejects tearing down a release that may soon be needed for a rollback.

use tonic::Status;
use trimtab_proto::v1::{Alarm, AlarmKind, DescribeRequest};
use trimtab_registry::command::Teardown;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::service::Service;

use crate::errors::overridable_rejection;
use crate::operations::Operations;

impl Operations {
    /// Rejects the teardown if the group's successor has an error rate or latency alarm, or hasn't
    /// passed its latest bake.
    pub(super) async fn check_rollback_target(&self, teardown: &Teardown) -> Result<(), Status> {
        let Teardown {
            service: name,
            group,
            ..
        } = teardown;

        let registry = self.cluster.raft.registry();
        let Some(service) = registry.service(name) else {
            return Ok(());
        };
        let Some(successor) = find_successor(service, group) else {
            return Ok(());
        };

        let problem = match registry.unpassed_bake(service, successor) {
            Some(bake) => format!(
                "the latest bake of {successor} didn't pass ({})",
                bake.state
            ),
            None => match self.find_alarm(name, successor).await? {
                Some(alarm) => format!("service {name} has an alarm: {}", alarm.message),
                None => return Ok(()),
            },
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

        Ok(status.alarms.into_iter().find(|alarm| match alarm.kind() {
            AlarmKind::HighErrorRate => true,
            AlarmKind::ReleaseHighErrorRate | AlarmKind::ReleaseHighLatency => {
                alarm.group == group.as_str()
            }
            _ => false,
        }))
    }
}

/// Returns the newer, active group that replaced `group`.
fn find_successor<'a>(service: &'a Service, group: &GroupName) -> Option<&'a GroupName> {
    let mut active_groups = service.route()?.weights.iter().map(|(name, _)| name);
    active_groups.find(|new| {
        service.is_older(group, new) && service.replaced_by(new).any(|old| old == group)
    })
}
