//! The changes of a rollout that a webhook receives. They are replicated, so that a new leader
//! sends those that the old one has not.

use crate::model::revision::Revision;
use crate::model::timestamp::Timestamp;

/// One change of a rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notification {
    /// The revision of the change. It is unique within the rollout.
    pub revision: Revision,
    /// The time of the change.
    pub at: Timestamp,
    /// What has happened.
    pub kind: NotificationKind,
    /// The share of the step, in parts per 10,000.
    pub share: u32,
    /// The reason. May be empty.
    pub message: String,
}

/// What has happened to a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotificationKind {
    /// The rollout has started.
    Started,
    /// The rollout has returned to an earlier step.
    SteppedBack,
    /// The rollout is held.
    Held,
    /// The canaries have lost all calls.
    RolledBack,
    /// The canaries have got all calls.
    Completed,
    /// A control is worse than its canary, so a rollback may do harm.
    ControlDegraded,
    /// The rollout is paused, and waits for an operator.
    Paused,
    /// An operator has changed the weights, which has ended the rollout.
    TakenOver,
    /// A canary is worse than its control, but the rollout may not or cannot roll it back.
    CanaryDegraded,
    /// A bake has passed.
    Passed,
}
