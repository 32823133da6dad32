//! Records of handled operator requests, used to detect retries and conflicts.

use std::fmt;

use crate::model::command::{Adjustment, Share, Target, TeardownTarget, Undo};
use crate::model::name::{GroupName, InstanceId};
use crate::model::notice::Notice;
use crate::model::policy::RoutePolicy;
use crate::model::rejection::{StoredRejection, percent};
use crate::model::revision::Revision;
use crate::model::rollout::Action;
use crate::model::route::format_weights;
use crate::model::rule::Rules;
use crate::model::text::{Author, Identity, RequestId};

/// What a request does to one service.
///
/// Retries must have the same operation, but may differ in expected revision, guard overrides,
/// author and reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Shift(Target, Option<RoutePolicy>, Option<Rules>),
    Rollback(Undo),
    Teardown(TeardownTarget),
    Adjust(InstanceId, Adjustment),
    StartRollout(GroupName),
    UpdateRollout(Action),
}

/// A handled request and its result. Each service in the request stores a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RequestRecord {
    /// The revision at which the request was handled.
    pub(crate) revision: Revision,
    pub(crate) request_id: RequestId,
    pub(crate) author: Author,
    pub(crate) operation: Operation,
    /// The number of services in the request.
    pub(crate) services: u32,
    /// The warnings included in the response.
    pub(crate) warnings: Vec<Notice>,
    /// Set if the request was rejected.
    pub(crate) rejection: Option<StoredRejection>,
}

impl RequestRecord {
    /// Returns whether this is the teardown that an earlier rollout scheduled. Nobody chose its
    /// timing, so it's no reason to drop a request that it happens to overtake.
    pub(crate) fn is_scheduled_teardown(&self) -> bool {
        matches!(self.operation, Operation::Teardown(_))
            && self.author.identity == Identity::registry()
    }
}

impl Operation {
    /// Returns the targeted instance, or `None` if the operation targets the route.
    pub(crate) fn instance(&self) -> Option<&InstanceId> {
        match self {
            Self::Adjust(instance, _) => Some(instance),
            Self::Shift(..)
            | Self::Rollback(_)
            | Self::Teardown(_)
            | Self::StartRollout(_)
            | Self::UpdateRollout(_) => None,
        }
    }

    /// Returns whether applying the operation twice has the same effect as applying it once.
    pub(crate) fn is_idempotent(&self) -> bool {
        *self != Self::UpdateRollout(Action::Promote)
    }

    /// Returns whether to apply this operation even though `newer` was applied while it was in
    /// flight.
    ///
    /// This lets a rollback succeed when a deploy job concurrently resumes the rollout or adds a
    /// rule.
    pub(crate) fn takes_precedence_over(&self, newer: &Self) -> bool {
        let is_rollback = matches!(
            self,
            Self::Rollback(Undo::Group(_)) | Self::UpdateRollout(Action::Abort)
        );
        let is_minor = matches!(
            newer,
            Self::UpdateRollout(_) | Self::Shift(Target::Keep, None, Some(_))
        );
        is_rollback && is_minor
    }
}

impl fmt::Display for RequestRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let author = match self.author.to_string() {
            author if author.is_empty() => "an unnamed actor".to_owned(),
            author => author,
        };
        let Self {
            operation,
            revision,
            ..
        } = self;
        write!(f, "{author} requested {operation} at revision {revision}")
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shift(Target::Weights(weights), ..) => {
                write!(f, "weights {}", format_weights(weights))
            }
            Self::Shift(Target::SwitchTo(group), ..) => write!(f, "a switch to {group}"),
            Self::Shift(Target::Canary { group, share }, ..) => match share {
                Share::Even => write!(f, "a canary of {group}"),
                Share::BasisPoints(share) => {
                    write!(f, "a canary of {group} at {}%", percent(share.get()))
                }
            },
            Self::Shift(Target::Keep, _, Some(_)) => f.write_str("a rule change"),
            Self::Shift(Target::Keep, _, None) => f.write_str("a policy change"),
            Self::Rollback(Undo::Group(None)) => f.write_str("a rollback"),
            Self::Rollback(Undo::Group(Some(group))) => write!(f, "a rollback of {group}"),
            Self::Rollback(Undo::Since(revision)) => write!(f, "a rollback to revision {revision}"),
            Self::Teardown(TeardownTarget::Old) => f.write_str("a teardown of the old releases"),
            Self::Teardown(TeardownTarget::Group(group)) => write!(f, "a teardown of {group}"),
            Self::Teardown(TeardownTarget::ReplacedBy(group)) => {
                write!(f, "a teardown of the releases replaced by {group}")
            }
            Self::StartRollout(group) => write!(f, "a rollout of {group}"),
            Self::UpdateRollout(action) => write!(f, "`rollout {action}`"),
            Self::Adjust(id, Adjustment::Drain(_) | Adjustment::DrainProcess(_)) => {
                write!(f, "a drain of instance {id}")
            }
            Self::Adjust(id, Adjustment::Undrain) => write!(f, "an undrain of instance {id}"),
        }
    }
}
