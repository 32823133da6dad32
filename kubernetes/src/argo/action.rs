//! What the sync can do for a Rollout.

use std::fmt;

use trimtab_admin::rollout::Plan;

#[derive(Debug, PartialEq)]
pub(super) enum Action {
    Start(Box<Plan>),
    /// Gives all calls to the canary of the rollout with this id.
    Promote(u64),
    /// Pauses the rollout with this id.
    Pause(u64),
    /// Aborts the rollout with this id.
    RollBack(u64),
    SwitchToStable,
    TearDownStable,
    /// Makes the Pod template with this hash the stable release of Argo.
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
            Action::TearDownStable => "tear down the old release",
            Action::MakeStable(_) => "make the shipped release the stable one",
            Action::ResumeArgo => "resume the Rollout",
            Action::AbortArgo => "abort the Rollout",
        })
    }
}
