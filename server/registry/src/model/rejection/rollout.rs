//! Rejections that concern rollouts.

use thiserror::Error;

use crate::model::name::{GroupName, ServiceName};
use crate::model::notice::NextStep;
use crate::model::rejection::RejectionKind;
use crate::model::revision::Revision;

/// Why a rollout refuses a command, or a command about a rollout is refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RolloutRejection {
    /// A live rollout decides about the weights of the service, and needs its controls.
    #[error("service {service} has a live rollout of {canary}. Nothing was changed")]
    Live {
        /// The service.
        service: ServiceName,
        /// The canary of the live rollout.
        canary: GroupName,
    },
    /// A new rollout names a service that has another live rollout.
    #[error("service {service} has another live rollout, of {canary}. Nothing was changed")]
    Other {
        /// The service.
        service: ServiceName,
        /// The canary of the live rollout.
        canary: GroupName,
    },
    /// A rollback would give the canary of a live rollout more calls.
    #[error(
        "this would give {canary} of service {service} more calls, and end its rollout. Nothing was \
         changed"
    )]
    RaisesCanary {
        /// The service.
        service: ServiceName,
        /// The canary of the live rollout.
        canary: GroupName,
    },
    /// The request names a group that is not the canary.
    #[error(
        "the canary of the newest rollout of service {service} is {canary}, not {requested}. Nothing \
         was changed"
    )]
    OtherCanary {
        /// The service.
        service: ServiceName,
        /// The canary of the newest rollout.
        canary: GroupName,
        /// The group in the request.
        requested: GroupName,
    },
    /// An abort names no release, and the newest rollout has ended.
    #[error(
        "service {service} has no live rollout: that of {canary} has ended. Nothing was changed, \
         and the weights are {weights}"
    )]
    NoneLive {
        /// The service.
        service: ServiceName,
        /// The canary of the newest rollout.
        canary: GroupName,
        /// The current weights.
        weights: String,
    },
    /// The canary has no control.
    #[error(
        "group {group} of service {service} has all calls already, so there is nothing to roll \
         out"
    )]
    HasAllTraffic {
        /// The service.
        service: ServiceName,
        /// The group.
        group: GroupName,
    },
    /// The canary of a bake has no weight.
    #[error("{service} {group} receives no traffic, so there is nothing to bake")]
    HasNoTraffic {
        /// The service.
        service: ServiceName,
        /// The group.
        group: GroupName,
    },
    /// A bake names a service that a rollout judges.
    #[error("a rollout is already analyzing {0}, so it needs no bake")]
    UnderAnalysis(ServiceName),
    /// The canary shares the calls with a newer release.
    #[error(
        "{newer} is a newer release of service {service}, and stepping back from {group} \
         would send it more traffic. Nothing was changed"
    )]
    NewerControl {
        /// The service.
        service: ServiceName,
        /// The group in the request.
        group: GroupName,
        /// The newer release.
        newer: GroupName,
    },
    /// The service has no rollout.
    #[error("service {0} has no rollout")]
    NoRollout(ServiceName),
    /// No rollout has the id.
    #[error("there is no rollout {0}")]
    Unknown(Revision),
    /// The action is not possible in the state of the rollout.
    #[error("the rollout of {canary} in service {service} is {state}. Nothing was changed")]
    WrongState {
        /// The service.
        service: ServiceName,
        /// The canary of the rollout.
        canary: GroupName,
        /// The state.
        state: String,
        /// What the operator can do instead.
        next_step: Box<NextStep>,
    },
    /// The rollout is not in the state that the command was decided for.
    #[error("the rollout has changed since this request was made. Nothing was changed")]
    Changed,
    /// A release that has all traffic can't step back.
    #[error("the previous release has no instances, or the service's fallback policy is `none`")]
    ControlUnavailable,
    /// A group has too little ready capacity for the next step.
    #[error("{0}")]
    NotReady(String),
}

impl RolloutRejection {
    pub(super) fn kind(&self) -> RejectionKind {
        match self {
            Self::Live { .. }
            | Self::Other { .. }
            | Self::RaisesCanary { .. }
            | Self::OtherCanary { .. }
            | Self::NoneLive { .. }
            | Self::HasAllTraffic { .. }
            | Self::HasNoTraffic { .. }
            | Self::UnderAnalysis(_)
            | Self::ControlUnavailable
            | Self::NewerControl { .. }
            | Self::WrongState { .. } => RejectionKind::Rejected,
            Self::NoRollout(_) | Self::Unknown(_) => RejectionKind::NotFound,
            Self::Changed => RejectionKind::Outdated,
            Self::NotReady(_) => RejectionKind::NotReady,
        }
    }
}
