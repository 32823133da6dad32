//! The instances of a rollout that ended without a drain.

use crate::model::name::InstanceId;
use crate::model::timestamp::Timestamp;

/// The end of a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exit {
    /// The time of the end.
    pub at: Timestamp,
    /// The exit code. After a signal, this is 128 plus the number of the signal. `None` if no
    /// supervisor has reported the end.
    pub code: Option<u32>,
}

/// An instance that ended without a drain. It need not have returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restart {
    /// The instance.
    pub instance: InstanceId,
    /// Whether the instance belongs to the canary, and not to a control.
    pub is_canary: bool,
    /// When and how the instance ended.
    pub exit: Exit,
}
