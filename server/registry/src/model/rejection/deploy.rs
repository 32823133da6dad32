//! Rejections that keep the steps of a deploy script in order.

use thiserror::Error;

use crate::model::name::{GroupName, ServiceName};
use crate::model::notice::{NextStep, Verb};
use crate::model::rejection::percent;

/// The reason a deploy step was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DeployRejection {
    /// Another release is still being deployed.
    #[error("the deploy of {service} {canary} hasn't finished. Nothing was changed")]
    OtherCanary {
        /// The service name.
        service: ServiceName,
        /// The other release.
        canary: GroupName,
    },
    /// The release was replaced, and hasn't been reinstalled since.
    #[error(
        "{service} {group} was already replaced and is still running its original processes, so \
         this job may be out of date. Nothing was changed"
    )]
    AlreadyReplaced {
        /// The service name.
        service: ServiceName,
        /// The replaced release.
        group: GroupName,
    },
    /// An operator moved all traffic away from the release during its deploy.
    #[error("traffic was moved away from {service} {group} during its deploy. Nothing was changed")]
    Withdrawn {
        /// The service name.
        service: ServiceName,
        /// The release.
        group: GroupName,
    },
    /// The release can't be baked, because stepping back would shift traffic to a newer release.
    #[error(
        "{service} {group} can't be baked because {newer} is a newer release. Either this job is \
         out of date, or a new build reused the name without starting as a canary"
    )]
    Superseded {
        /// The service name.
        service: ServiceName,
        /// The release in the request.
        group: GroupName,
        /// The newer release.
        newer: GroupName,
    },
    /// A shift would send more traffic to a release whose latest bake hasn't passed.
    #[error("{service} {group} hasn't passed its latest bake ({state}). Nothing was changed")]
    BakeNotPassed {
        /// The service name.
        service: ServiceName,
        /// The release.
        group: GroupName,
        /// The state of the bake.
        state: String,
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
    pub(super) fn next_step(&self) -> NextStep {
        match self {
            Self::OtherCanary { service, .. } | Self::NotSwitched { service, .. } => {
                NextStep::new("To see the current weights", Verb::Status).service(service)
            }
            Self::AlreadyReplaced { service, .. }
            | Self::Withdrawn { service, .. }
            | Self::Superseded { service, .. } => {
                NextStep::new("To see what happened", Verb::History).service(service)
            }
            Self::BakeNotPassed { service, group, .. }
            | Self::Baking {
                service,
                canary: group,
                ..
            } => NextStep::new("To get a verdict", Verb::Bake)
                .service(service)
                .target(group),
        }
    }
}
