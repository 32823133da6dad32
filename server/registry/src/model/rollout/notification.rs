//! Webhook notifications for rollouts.
//!
//! The notification queue is replicated, so a new leader can send any notifications that the
//! previous leader left undelivered.

use crate::model::revision::Revision;
use crate::model::timestamp::Timestamp;

/// A rollout event awaiting delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notification {
    /// The revision of the event, unique within the rollout.
    pub revision: Revision,
    /// When the event occurred.
    pub at: Timestamp,
    /// The event type.
    pub kind: NotificationKind,
    /// The canary's share at the time, in basis points. For a rollback, this is the share before
    /// any step back.
    pub share: u32,
    /// An explanation of the event. May be empty.
    pub message: String,
}

/// The type of a rollout event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotificationKind {
    /// The rollout has started.
    Started,
    /// The rollout stepped back to a lower share.
    SteppedBack,
    /// The rollout is held.
    Held,
    /// The canaries were rolled back.
    RolledBack,
    /// The canaries reached 100% of traffic.
    Completed,
    /// A control is performing worse than its canary, so rolling back could be harmful.
    ControlDegraded,
    /// The rollout is paused until an operator resumes it.
    Paused,
    /// An operator ended the rollout by changing the weights.
    TakenOver,
    /// A canary is performing worse than its control, but rollback is disabled or impossible.
    CanaryDegraded,
    /// A bake has passed.
    Passed,
}

impl Notification {
    /// Maximum number of undelivered notifications per rollout. The oldest is dropped first.
    pub const QUEUED_MAX: usize = 32;
}
