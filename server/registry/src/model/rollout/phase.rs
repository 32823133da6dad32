//! What a rollout is doing. `docs/internals/rollout-states.md` draws the transitions.

use std::fmt;

use super::Cause;

/// Where a rollout is in its plan, and which way it's heading.
///
/// Steps are indexes into [`Plan::steps`](super::Plan::steps). The index past the last step stands
/// for 100% of traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Waiting for enough ready instances to take the first step.
    Starting,
    /// Advancing as each step passes.
    Climbing(Climb),
    /// A bake at the share it started with, which is the only one where it can pass.
    Baking,
    /// Moved down to see whether the canaries are the cause of a problem.
    SteppedBack(Detour),
    /// Moved down to the first step before a rollback, to see whether the controls can carry all
    /// traffic.
    OnTrial(Detour),
    /// On the way back up after a step back or a trial.
    Returning(Detour),
    /// Shipped, but steps back if a service degrades.
    Monitoring,
    /// No longer analyzed.
    Ended(Ending),
}

/// A step on the way up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Climb {
    /// The current step.
    pub step: u32,
    /// The planned pause that the rollout last resumed from during this step.
    pub resumed_from: Cause,
}

/// A step below the one that the rollout had reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Detour {
    /// The current step.
    pub step: u32,
    /// The step to return to.
    pub origin: u32,
}

/// How and where a rollout ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ending {
    /// How it ended. An operator can still roll back a completed rollout, which changes this.
    pub verdict: Verdict,
    /// The last step, or `None` if the rollout never took one.
    pub step: Option<u32>,
    /// The step that a rolled-back rollout had stepped back from, if any.
    pub origin: Option<u32>,
}

/// How a rollout ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The canaries reached 100% of traffic.
    Completed,
    /// All traffic was shifted away from the canaries.
    RolledBack,
    /// Another command changed the weights or replaced the rollout.
    TakenOver,
    /// A bake passed at its starting share.
    Passed,
    /// There was no previous release to compare with, or a bake had no traffic to analyze.
    NotAnalyzed,
}

/// Why a live rollout has stopped advancing. A failing canary is still rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Halt {
    /// Waiting to be resumed.
    Paused,
    /// Waiting for an operator, or for the problem to clear.
    Held,
}

/// A rollout's progress as the command that started it sees it. This is derived from its [`Phase`]
/// and [`Halt`], and never stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// See [`Phase::Starting`].
    Starting,
    /// Moving automatically, in either direction.
    Progressing,
    /// See [`Halt::Paused`].
    Paused,
    /// See [`Halt::Held`].
    Held,
    /// The canaries reached 100% of traffic, and may still be [monitored](Phase::Monitoring).
    Completed,
    /// See [`Verdict::RolledBack`].
    RolledBack,
    /// See [`Verdict::TakenOver`].
    TakenOver,
    /// See [`Verdict::Passed`].
    Passed,
    /// See [`Verdict::NotAnalyzed`].
    NotAnalyzed,
}

impl Phase {
    /// Returns the detour if the rollout is below a step that it has to return to.
    pub fn detour(self) -> Option<Detour> {
        match self {
            Self::SteppedBack(detour) | Self::OnTrial(detour) | Self::Returning(detour) => {
                Some(detour)
            }
            Self::Starting
            | Self::Climbing(_)
            | Self::Baking
            | Self::Monitoring
            | Self::Ended(_) => None,
        }
    }

    /// Returns whether the rollout's last move was down.
    pub fn is_descending(self) -> bool {
        matches!(self, Self::SteppedBack(_) | Self::OnTrial(_))
    }
}

impl State {
    pub(super) fn new(phase: Phase, halt: Option<Halt>) -> Self {
        match (phase, halt) {
            (Phase::Ended(ending), _) => match ending.verdict {
                Verdict::Completed => Self::Completed,
                Verdict::RolledBack => Self::RolledBack,
                Verdict::TakenOver => Self::TakenOver,
                Verdict::Passed => Self::Passed,
                Verdict::NotAnalyzed => Self::NotAnalyzed,
            },
            (Phase::Monitoring, _) => Self::Completed,
            (_, Some(Halt::Paused)) => Self::Paused,
            (_, Some(Halt::Held)) => Self::Held,
            (Phase::Starting, None) => Self::Starting,
            (_, None) => Self::Progressing,
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Starting => "starting",
            Self::Progressing => "progressing",
            Self::Paused => "paused",
            Self::Held => "held",
            Self::Completed => "completed",
            Self::RolledBack => "rolled back",
            Self::TakenOver => "taken over",
            Self::Passed => "passed",
            Self::NotAnalyzed => "not analyzed",
        })
    }
}
