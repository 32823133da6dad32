//! The tools that can drive a deploy.

/// A tool that starts and stops a deploy's instances, and so has its own way of going back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Driver {
    /// Argo Rollouts, through the sync controller.
    Argo,
    /// The `replace-fleet` script.
    ReplaceFleet,
}
