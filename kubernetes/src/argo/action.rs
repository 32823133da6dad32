//! Actions that the sync controller can take for a Rollout.

use std::fmt;

use trimtab_proto::v1::RolloutPlan;

#[derive(Debug, PartialEq)]
pub(super) enum Action {
    Start(Box<RolloutPlan>),
    /// Promotes the rollout with this ID to 100% of traffic.
    Promote(u64),
    /// Pauses the rollout with this ID.
    Pause(u64),
    /// Aborts the rollout with this ID.
    RollBack(u64),
    SwitchToStable,
    TearDownStable,
    /// Tears down a group whose Pods Argo is about to delete.
    TearDownAbandoned(String),
    /// Moves Argo to the pause step with this index, without waiting for all of the new Pods.
    SkipToPause(usize),
    /// Sets Argo's stable release to this Pod template hash.
    MakeStable(String),
    ResumeArgo,
    AbortArgo,
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Action::Start(_) => "start the rollout",
            Action::Promote(_) => "promote the rollout",
            Action::Pause(_) => "pause the rollout",
            Action::RollBack(_) => "roll back",
            Action::SwitchToStable => "switch to the stable release",
            Action::TearDownStable | Action::TearDownAbandoned(_) => "tear down the old release",
            Action::SkipToPause(_) => "start the revert",
            Action::MakeStable(_) => "mark the shipped release as stable",
            Action::ResumeArgo => "resume the Rollout",
            Action::AbortArgo => "abort the Rollout",
        })
    }
}
