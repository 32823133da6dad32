//! Replicated state for rollouts, which shift traffic to new groups in steps.
//!
//! A *bake* is a rollout that analyzes a release at its current share of traffic. That share
//! becomes the plan's last step. The bake starts there, and ends when that step passes. Until then,
//! it can step back, advance again or roll back like any other rollout.

mod notification;
mod phase;
mod plan;
mod restart;
mod signal_options;

use std::fmt;

use prost::bytes::Bytes;

use crate::model::driver::Driver;
use crate::model::name::{GroupName, ServiceName};
use crate::model::revision::Revision;
use crate::model::route::WHOLE;
use crate::model::text::{Author, Reason};
use crate::model::timestamp::Timestamp;

pub use notification::{Notification, NotificationKind};
pub use phase::{Climb, Detour, Ending, Halt, Phase, State, Verdict};
pub use plan::{IfHeld, IfNoData, Plan};
pub use restart::{Exit, Restart};
pub use signal_options::{IgnoreRule, Limit, LimitKind, SignalThreshold};

/// Maximum canary share, in basis points, while there are no load reports or the control is too
/// small to absorb a rollback.
pub const SAFE_SHARE_MAX: u32 = 2_500;

/// The replicated state of a rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rollout {
    /// The revision at which the rollout started, which serves as its ID.
    pub id: Revision,
    /// The revision of the rollout's last change. The leader includes this revision in each
    /// transition it proposes, so that decisions based on stale state are rejected.
    pub revision: Revision,
    /// One canary per service, sorted by service name.
    pub canaries: Vec<Canary>,
    /// The rollout's steps and analysis settings.
    pub plan: Plan,
    /// The client that started the rollout.
    pub author: Author,
    /// The reason given for starting the rollout.
    pub reason: Reason,
    /// The tool that started the rollout, for the deploy record.
    pub driver: Option<Driver>,
    /// When the rollout started.
    pub started_at: Timestamp,
    /// When the state or step last changed.
    pub changed_at: Timestamp,
    /// What the rollout is doing.
    pub phase: Phase,
    /// Why a live rollout has stopped advancing, if it has. Any move to another step clears this.
    pub halt: Option<Halt>,
    /// Why the rollout is in its current state.
    pub finding: Finding,
    /// The revision at which the rollout last changed the weights, or 0 if it never has.
    pub route_revision: Revision,
    /// Whether the rollout has completed and is waiting to tear down its controls.
    pub awaits_teardown: bool,
    /// Whether the canaries have ever received 100% of traffic.
    pub has_shipped: bool,
    /// How often the rollout has stepped back. Several moves down in a row count once.
    pub steps_back: u32,
    /// The causes that an operator has promoted the rollout past. They no longer make it step back.
    pub overruled: Vec<Cause>,
    /// When the current step started.
    pub step_started_at: Timestamp,
    /// Undelivered webhook notifications, oldest first.
    pub notifications: Vec<Notification>,
    /// The canary analysis state that the leader saved with its last transition. The state machine
    /// doesn't interpret these bytes. A bake inherits the checkpoint of the previous bake or
    /// rollout in the same deploy.
    pub checkpoint: Bytes,
}

/// The group being rolled out in one service, along with its controls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Canary {
    /// The service name.
    pub service: ServiceName,
    /// The new group.
    pub group: GroupName,
    /// The groups that the canary is compared with and rolls back to.
    pub controls: Vec<GroupName>,
    /// Requests before this time count toward the baseline.
    pub baseline_until: Timestamp,
    /// Recent restarts of canary and control instances, oldest first.
    pub restarts: Vec<Restart>,
}

/// Why a rollout is in its current state, or what its step is waiting for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cause {
    /// No particular cause.
    #[default]
    None,
    /// An operator intervened.
    Operator,
    /// The step passed and is waiting for a deploy job's check.
    Check,
    /// The step passed, and the plan calls for a pause after it.
    PauseAt,
    /// A canary analysis signal is failing or inconclusive.
    Analysis,
    /// A canary doesn't have enough ready capacity for the next step.
    CanaryTooSmall,
    /// A control doesn't have enough ready capacity to absorb a rollback.
    ControlTooSmall,
    /// A canary has had no ready instance for a minute, or was torn down.
    CanaryGone,
    /// The registry was restored from a snapshot.
    Restored,
    /// A control is performing worse than its canary.
    ControlWorse,
    /// The service as a whole is, or recently was, performing worse than its baseline.
    ServiceWorse,
    /// A canary can't be observed, serves too few requests, or has an instance that keeps failing.
    CanarySuspected,
    /// The release was accepted although its traffic wasn't analyzed.
    NoData,
    /// One caller's own reports show that a canary is worse, although the combined reports don't.
    WorseForCaller,
}

/// A cause with its explanation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Finding {
    /// The machine-readable cause.
    pub cause: Cause,
    /// The explanation, most important first. Each starts in lowercase and has no final period.
    pub sentences: Vec<String>,
}

/// An operator action on a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Pause at the current step.
    Pause,
    /// Resume a paused rollout.
    Resume,
    /// Advance to the next step immediately.
    Promote,
    /// Send all traffic to the canaries immediately.
    PromoteAll,
    /// Roll the canaries back.
    Abort,
}

/// A rollout transition made by the leader. Every move also saves an analysis checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Move {
    /// Only save the checkpoint.
    Stay,
    /// Hold the rollout, or update the cause of the hold.
    Hold,
    /// Release the hold.
    Continue,
    /// Pause the rollout as planned.
    Pause,
    /// Advance to the next step. After the last step, a rollout completes and a bake passes.
    Advance,
    /// Roll the canaries back.
    RollBack,
    /// Mark the controls' scheduled teardown as finished.
    EndTeardown,
    /// Step back to [`Rollout::step_back_target`].
    StepBack,
    /// Step back to the first step regardless of capacity, to test whether the controls can absorb
    /// a full rollback.
    TryRollBack,
    /// Undo one step back, by moving to [`Rollout::return_target`].
    Return,
    /// Send a notification that a control or canary has degraded, without changing state.
    Warn,
    /// Stop analyzing a completed rollout, so that it can no longer step back.
    Finalize,
}

impl Rollout {
    /// Returns the state that the API reports.
    pub fn state(&self) -> State {
        State::new(self.phase, self.halt)
    }

    /// Returns whether the rollout is still in progress.
    pub fn is_live(&self) -> bool {
        !matches!(self.phase, Phase::Monitoring | Phase::Ended(_))
    }

    /// Returns whether the rollout is waiting to be resumed.
    pub fn is_paused(&self) -> bool {
        self.halt == Some(Halt::Paused)
    }

    /// Returns whether the rollout is waiting for an operator, or for a problem to clear.
    pub fn is_held(&self) -> bool {
        self.halt == Some(Halt::Held)
    }

    /// Returns whether the rollout is paused until its deploy job has run a check.
    pub fn awaits_check(&self) -> bool {
        self.is_paused() && self.finding.cause == Cause::Check
    }

    /// Returns whether this is a bake. See [`Plan::is_bake`].
    pub fn is_bake(&self) -> bool {
        self.plan.is_bake
    }

    /// Returns whether the leader still has to analyze the rollout or tear down its controls.
    pub fn is_open(&self) -> bool {
        self.is_under_analysis() || self.awaits_teardown
    }

    /// Returns whether the rollout is live or monitoring.
    pub fn is_under_analysis(&self) -> bool {
        !matches!(self.phase, Phase::Ended(_))
    }

    /// Returns the current step's index, or `None` before the first step.
    ///
    /// A completed rollout is one past its last step.
    pub fn step(&self) -> Option<u32> {
        match self.phase {
            Phase::Starting => None,
            Phase::Climbing(climb) => Some(climb.step),
            Phase::Baking => Some(self.plan.end().saturating_sub(1)),
            Phase::SteppedBack(detour) | Phase::OnTrial(detour) | Phase::Returning(detour) => {
                Some(detour.step)
            }
            Phase::Monitoring => Some(self.plan.end()),
            Phase::Ended(ending) => ending.step,
        }
    }

    /// Returns the step that the rollout has to return to or, once it's rolled back, the one that
    /// it had stepped back from.
    pub fn stepped_back_from(&self) -> Option<u32> {
        match self.phase {
            Phase::Ended(ending) => ending.origin,
            phase => phase.detour().map(|detour| detour.origin),
        }
    }

    /// Returns the canary for `service`.
    pub fn canary(&self, service: &ServiceName) -> Option<&Canary> {
        self.canaries
            .iter()
            .find(|canary| canary.service == *service)
    }

    /// Returns the current step's share in basis points, or 0 before the first step.
    pub fn share(&self) -> u32 {
        self.step().map_or(0, |step| self.plan.share(step))
    }

    /// Returns the index of the next step, which may be past the end of the plan.
    pub fn next_step(&self) -> u32 {
        self.step()
            .map_or(self.plan.first_step(), |step| step.saturating_add(1))
    }

    /// Returns the next [rung](Plan::is_rung) down, or `None` if the rollout can't go any lower.
    pub fn step_back_target(&self) -> Option<u32> {
        (0..self.step()?).rfind(|step| self.plan.is_rung(*step))
    }

    /// Returns the next [rung](Plan::is_rung) on the way back up, or `None` if the rollout hasn't
    /// stepped back.
    pub fn return_target(&self) -> Option<u32> {
        let origin = self.phase.detour()?.origin;
        let rung = (self.next_step()..origin).find(|step| self.plan.is_rung(*step));
        Some(rung.unwrap_or(origin))
    }

    /// Returns whether the current step routes all traffic to the canaries.
    pub fn has_all_traffic(&self) -> bool {
        self.share() == WHOLE
    }

    /// Returns whether there are no more steps in the plan.
    pub fn is_at_last_step(&self) -> bool {
        self.next_step() >= self.plan.end()
    }

    /// Returns "bake" or "rollout", for use in messages.
    pub fn noun(&self) -> &'static str {
        if self.is_bake() { "bake" } else { "rollout" }
    }

    /// Describes the state in a message. Unlike [`State`], this doesn't call a rollout that has
    /// stepped back, or a bake, "progressing".
    pub(crate) fn describe_state(&self) -> String {
        match (self.state(), self.phase) {
            (State::Progressing, Phase::Baking) => "being analyzed".to_owned(),
            (State::Progressing, phase) if phase.detour().is_some() => "stepped back".to_owned(),
            (state, _) => state.to_string(),
        }
    }
}

impl Canary {
    /// Returns the control names, joined with `+`.
    pub fn control_names(&self) -> String {
        let names: Vec<&str> = self.controls.iter().map(GroupName::as_str).collect();
        names.join("+")
    }
}

impl Finding {
    /// Creates a finding with one sentence.
    pub fn new(cause: Cause, sentence: impl Into<String>) -> Self {
        let sentences = vec![sentence.into()];
        Self { cause, sentences }
    }

    /// Adds a sentence.
    #[must_use]
    pub fn and(mut self, sentence: impl Into<String>) -> Self {
        self.sentences.push(sentence.into());
        self
    }

    /// Returns the explanation as one string, without a final period.
    pub fn message(&self) -> String {
        join_sentences(&self.sentences)
    }
}

/// Joins sentences with periods, capitalizing all but the first.
pub fn join_sentences(sentences: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut message = String::new();
    for sentence in sentences {
        let mut characters = sentence.as_ref().chars();
        if !message.is_empty()
            && let Some(first) = characters.next()
        {
            message += ". ";
            message.extend(first.to_uppercase());
        }
        message += characters.as_str();
    }
    message
}

/// Formats the action as its CLI subcommand.
impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Promote => "promote",
            Self::PromoteAll => "promote --all",
            Self::Abort => "abort",
        })
    }
}
