//! Rejections that keep the steps of a deploy script in order.

use thiserror::Error;

use crate::model::name::{GroupName, ServiceName};
use crate::model::notice::{NextStep, Verb};
use crate::model::rejection::percent;

/// The reason a deploy step was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DeployRejection {
    /// A new deploy can't start until the last one is finished or rolled back.
    #[error("the deploy of {service} {release} hasn't finished: {reason}. Nothing was changed")]
    Unfinished {
        /// The service name.
        service: ServiceName,
        /// The release that is still being deployed.
        release: GroupName,
        /// Why the new deploy can't take over.
        reason: String,
        /// Whether the request sends all traffic to the new release. Forcing any other request
        /// would make the unproven release its control, so that isn't suggested.
        is_switch: bool,
        /// The safe ways to finish or abandon the deploy.
        choices: Vec<NextStep>,
    },
    /// The release was already replaced, which indicates a revert or a stale job.
    #[error("{service} {group} was already deployed and is on standby. Nothing was changed")]
    Standby {
        /// The service name.
        service: ServiceName,
        /// The release in the request.
        group: GroupName,
        /// The deployed release, if rolling it back would return traffic to `group`.
        successor: Option<GroupName>,
    },
    /// An operator moved all traffic away from the release.
    #[error("{service} {group} was withdrawn when its traffic was moved away. Nothing was changed")]
    Withdrawn {
        /// The service name.
        service: ServiceName,
        /// The release in the request.
        group: GroupName,
    },
    /// The release has traffic, but didn't get it from the latest deploy.
    #[error("{service} {group} has traffic, but isn't the latest deploy. Nothing was changed")]
    NotDeployed {
        /// The service name.
        service: ServiceName,
        /// The release in the request.
        group: GroupName,
        /// The deployed release, if rolling it back would return traffic to `group`.
        successor: Option<GroupName>,
    },
    /// A shift would send more traffic to a release that is still waiting for a verdict.
    #[error("{service} {group} hasn't passed its latest bake or rollout. Nothing was changed")]
    NotPassed {
        /// The service name.
        service: ServiceName,
        /// The release in the request.
        group: GroupName,
    },
    /// The teardown targets a release that a running bake depends on.
    #[error(
        "{service} {canary} is still being baked ({state}) and may need to roll back. Nothing was \
         changed"
    )]
    Baking {
        /// The service name.
        service: ServiceName,
        /// The release being baked.
        canary: GroupName,
        /// The state of the bake.
        state: String,
    },
    /// A release's predecessors can't be torn down until it has all traffic.
    #[error(
        "{service} {group} receives {}% of traffic, but needs 100% before the releases it \
         replaced can be torn down",
        percent(*weight)
    )]
    NotSwitched {
        /// The service name.
        service: ServiceName,
        /// The release.
        group: GroupName,
        /// The release's current share, in basis points.
        weight: u32,
    },
}

impl DeployRejection {
    pub(super) fn next_steps(&self) -> Vec<NextStep> {
        let step = match self {
            Self::Unfinished { choices, .. } => return choices.clone(),
            Self::Standby {
                service,
                group,
                successor: Some(successor),
            }
            | Self::NotDeployed {
                service,
                group,
                successor: Some(successor),
            } => NextStep::new(format!("To go back to {group}"), Verb::Rollback)
                .service(service)
                .target(successor),
            Self::Standby { service, .. }
            | Self::NotDeployed { service, .. }
            | Self::Withdrawn { service, .. } => {
                NextStep::new("To see what happened", Verb::History).service(service)
            }
            Self::NotSwitched { service, .. } => {
                NextStep::new("To see the current weights", Verb::Status).service(service)
            }
            Self::NotPassed { service, group }
            | Self::Baking {
                service,
                canary: group,
                ..
            } => NextStep::new("To get a verdict", Verb::Bake)
                .service(service)
                .target(group),
        };
        vec![step]
    }
}
