//! The instances of a rollout that ended without a drain.

use crate::model::name::InstanceId;

/// The end of a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exit {
    /// In milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// For a signal: 128 plus its number. `None`: no supervisor has reported the end.
    pub code: Option<u32>,
}

/// An instance that ended without a drain. It need not have returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restart {
    /// The instance.
    pub instance: InstanceId,
    /// Whether it belongs to the canary, and not to a control.
    pub is_of_canary: bool,
    /// When and how it ended.
    pub exit: Exit,
}
