//! Unexpected instance exits recorded during a rollout.

use crate::model::name::InstanceId;
use crate::model::timestamp::Timestamp;

/// A process exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exit {
    /// When the process exited.
    pub at: Timestamp,
    /// The exit code, or 128 plus the signal number if the process was killed. `None` if no
    /// supervisor reported the exit.
    pub code: Option<u32>,
}

/// An instance that exited without draining, whether or not it has come back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restart {
    /// The instance ID.
    pub instance: InstanceId,
    /// Whether the instance belongs to the canary rather than a control.
    pub is_canary: bool,
    /// When and how the instance exited.
    pub exit: Exit,
}
