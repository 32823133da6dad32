//! Rollout-related rejections.

use thiserror::Error;

use crate::model::name::{GroupName, ServiceName};
use crate::model::notice::NextStep;
use crate::model::rejection::RejectionKind;
use crate::model::revision::Revision;

/// The reason a command conflicts with a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RolloutRejection {
    /// The command would change weights or tear down groups that a live rollout depends on.
    #[error("a rollout of {service} {canary} is in progress. Nothing was changed")]
    Live {
        /// The service name.
        service: ServiceName,
        /// The live rollout's canary.
        canary: GroupName,
    },
    /// The rollback would send more traffic to a live rollout's canary.
    #[error(
        "this would send more traffic to {service} {canary} and end its rollout. Nothing was \
         changed"
    )]
    RaisesCanary {
        /// The service name.
        service: ServiceName,
        /// The live rollout's canary.
        canary: GroupName,
    },
    /// The requested group isn't the rollout's canary.
    #[error(
        "the latest rollout of {service} is for {canary}, not {requested}. Nothing was changed"
    )]
    OtherCanary {
        /// The service name.
        service: ServiceName,
        /// The latest rollout's canary.
        canary: GroupName,
        /// The group in the request.
        requested: GroupName,
    },
    /// An abort didn't specify a release, and the latest rollout has already ended.
    #[error(
        "{service} has no rollout in progress; the rollout of {canary} has already ended. The \
         weights remain {weights}"
    )]
    NoneLive {
        /// The service name.
        service: ServiceName,
        /// The latest rollout's canary.
        canary: GroupName,
        /// The current weights.
        weights: String,
    },
    /// The group already receives all traffic, so there is no control.
    #[error("{service} {group} already receives all traffic, so there is nothing to roll out")]
    HasAllTraffic {
        /// The service name.
        service: ServiceName,
        /// The group name.
        group: GroupName,
    },
    /// The group to bake receives no traffic.
    #[error("{service} {group} receives no traffic, so there is nothing to bake")]
    HasNoTraffic {
        /// The service name.
        service: ServiceName,
        /// The group name.
        group: GroupName,
    },
    /// A bake was requested for a service that a rollout is already analyzing.
    #[error("a rollout is already analyzing {0}, so there is no need to bake it")]
    UnderAnalysis(ServiceName),
    /// The service has no rollout.
    #[error("service {0} has no rollout")]
    NoRollout(ServiceName),
    /// No rollout with this ID exists.
    #[error("rollout {0} not found")]
    Unknown(Revision),
    /// The action isn't allowed in the rollout's current state.
    #[error("the rollout of {service} {canary} is {state}. Nothing was changed")]
    WrongState {
        /// The service name.
        service: ServiceName,
        /// The rollout's canary.
        canary: GroupName,
        /// The rollout's current state.
        state: String,
        /// What the operator can do instead.
        next_step: Box<NextStep>,
    },
    /// The rollout changed after the command was issued.
    #[error("the rollout has changed since this request was made. Nothing was changed")]
    Changed,
    /// The rollout can't step back from 100% because its control is unavailable.
    #[error("the previous release has no instances, or the service's fallback policy is `none`")]
    ControlUnavailable,
    /// A group doesn't have enough ready capacity for the next step.
    #[error("{0}")]
    NotReady(String),
}

impl RolloutRejection {
    pub(super) fn kind(&self) -> RejectionKind {
        match self {
            Self::Live { .. }
            | Self::RaisesCanary { .. }
            | Self::OtherCanary { .. }
            | Self::NoneLive { .. }
            | Self::HasAllTraffic { .. }
            | Self::HasNoTraffic { .. }
            | Self::UnderAnalysis(_)
            | Self::ControlUnavailable
            | Self::WrongState { .. } => RejectionKind::Rejected,
            Self::NoRollout(_) | Self::Unknown(_) => RejectionKind::NotFound,
            Self::Changed => RejectionKind::Outdated,
            Self::NotReady(_) => RejectionKind::NotReady,
        }
    }
}
