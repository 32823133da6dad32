//! Refuses the teardown of a release that an operator may soon need for a rollback.

use tonic::Status;
use trimtab_proto::v1::{AlarmKind, DescribeRequest};
use trimtab_registry::command::Teardown;

use crate::errors::unless_overruled;
use crate::operations::Operations;

impl Operations {
    /// Refuses while a release that has replaced the group has an alarm about its calls.
    pub(super) async fn check_way_back(&self, teardown: &Teardown) -> Result<(), Status> {
        let Teardown { service, group, .. } = teardown;
        let registry = self.cluster.raft.registry();
        let successor = registry.service(service).and_then(|service| {
            let mut weighted = service.route()?.weights.iter().map(|(name, _)| name);
            weighted.find(|new| {
                service.is_older(group, new) && service.replaced_by(new).any(|old| old == group)
            })
        });
        let Some(successor) = successor else {
            return Ok(());
        };

        let request = DescribeRequest {
            service: service.to_string(),
        };
        let status = self.monitor.describe(request).await?;
        let alarm = status.alarms.iter().find(|alarm| match alarm.kind() {
            AlarmKind::CallsFail => true,
            AlarmKind::ReleaseFails | AlarmKind::ReleaseSlow => alarm.group == successor.as_str(),
            _ => false,
        });

        match alarm {
            Some(alarm) => Err(unless_overruled(
                "ignore_alarms",
                format!(
                    "a rollback of {successor} would return to {group}, and service {service} has an \
                     alarm: {}. To take {successor} back: trimtab rollback {service} {successor}",
                    alarm.message
                ),
            )),
            None => Ok(()),
        }
    }
}
