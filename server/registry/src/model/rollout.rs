//! A rollout: it moves the calls of services to new groups in steps.
//!
//! A *bake* is a rollout that starts at its last step, which is the share that the release already
//! has. It can step back, return and roll back like any other, but ends when that step passes.

mod notification;
mod plan;
mod restart;

use std::fmt;

use prost::bytes::Bytes;

use crate::model::name::{GroupName, ServiceName};
use crate::model::revision::Revision;
use crate::model::route::WHOLE;
use crate::model::text::{Author, Reason};
use crate::model::timestamp::Timestamp;

pub use notification::{Notification, NotificationKind};
pub use plan::{IfHeld, IfNoData, Plan};
pub use restart::{Exit, Restart};

/// The highest share that a rollout gives a canary without reported calls, or while its control
/// cannot take all calls back. In parts per 10,000.
pub const SAFE_SHARE_MAX: u32 = 2_500;

/// The replicated state of a rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rollout {
    /// The revision at which the rollout started. It identifies the rollout.
    pub id: Revision,
    /// The revision of the rollout's last change. A move of the leader must name this revision, so
    /// that a move that was decided before a change is refused.
    pub revision: Revision,
    /// The canaries: one for each service, sorted by service.
    pub canaries: Vec<Canary>,
    /// The steps and options.
    pub plan: Plan,
    /// The client that started the rollout.
    pub author: Author,
    /// The reason for the start.
    pub reason: Reason,
    /// The time of the start.
    pub started_at: Timestamp,
    /// The time of the last change of `state` or `step`.
    pub changed_at: Timestamp,
    /// The state.
    pub state: State,
    /// Why the rollout is in its current state.
    pub finding: Finding,
    /// The current step, as an index into the steps of the plan. `None` before the first step. If
    /// the rollout was done and was then undone, this is the number of steps.
    pub step: Option<u32>,
    /// The cause of the last planned pause that was ended in this step.
    pub resumed_from: Cause,
    /// The revision at which the rollout last changed weights. 0 if it has changed none.
    pub route_revision: Revision,
    /// Whether the rollout is done, and its controls are still to be torn down.
    pub awaits_teardown: bool,
    /// Whether the rollout is done, and still steps back if a service gets worse.
    pub can_step_back: bool,
    /// The position from which the rollout has stepped back. It is cleared when the share of the
    /// canaries rises again.
    pub stepped_back_from: Option<u32>,
    /// Whether the canaries have had all calls at some time.
    pub has_shipped: bool,
    /// Whether an operator has promoted the rollout although it had stopped for a worse service.
    /// The rollout then no longer steps back for that cause.
    pub is_service_hold_overridden: bool,
    /// Whether an operator has promoted the rollout although it had stopped for a suspected canary.
    /// The rollout then no longer steps back for that cause.
    pub is_suspicion_overridden: bool,
    /// The start of the current step.
    pub step_started_at: Timestamp,
    /// The end of the output of a deploy job's last check.
    pub check_output: String,
    /// The newest changes of the rollout that no webhook has received, oldest first.
    pub notifications: Vec<Notification>,
    /// The state of the leader's analysis at its last move, opaque to the state machine. A bake
    /// starts with the checkpoint of the previous bake or rollout in the same deploy.
    pub checkpoint: Bytes,
}

/// The new group of one service in a rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Canary {
    /// The service.
    pub service: ServiceName,
    /// The new group.
    pub group: GroupName,
    /// The other groups that had weight at the start.
    pub controls: Vec<GroupName>,
    /// The ready capacity of the controls before the first step.
    pub control_capacity: u64,
    /// The end of the baseline. Earlier calls belong to the
    /// baseline.
    pub baseline_until: Timestamp,
    /// The newest restarts in the canary and its controls, oldest first.
    pub restarts: Vec<Restart>,
}

/// The state of a rollout. In `Completed` and the states below it, the rollout has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The rollout waits for enough ready instances for the first step.
    Starting,
    /// The leader makes the next step when this one has passed.
    Progressing,
    /// The rollout waits for an operator. A canary that is worse is still rolled back.
    Paused,
    /// The step has not passed in time. A canary that is worse is still rolled back.
    Held,
    /// The canaries got all calls.
    Completed,
    /// The canaries lost all calls.
    RolledBack,
    /// The weights were changed in another way.
    TakenOver,
    /// A bake passed at its starting share.
    Passed,
    /// A bake ended immediately, because there is no previous release to compare with.
    NotAnalyzed,
}

/// Why a rollout has its state, or what a step waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cause {
    /// Nothing to explain.
    #[default]
    None,
    /// A request of an operator.
    Operator,
    /// The step has passed, and waits for the check of a deploy job.
    Check,
    /// The step has passed, and the plan pauses there.
    PauseAt,
    /// A signal is worse or inconclusive.
    Analysis,
    /// A canary has too little ready capacity for the next step.
    CanaryTooSmall,
    /// A control has too little ready capacity to take all calls back.
    ControlTooSmall,
    /// A canary has had no ready instance for a minute, or was torn down.
    CanaryGone,
    /// The registry was restored from a snapshot.
    Restored,
    /// A control is worse than its canary.
    ControlWorse,
    /// A whole service is worse than its baseline, or was so a short time ago.
    ServiceWorse,
    /// A canary cannot be observed, serves too few calls, or has an instance that keeps failing.
    CanarySuspected,
}

/// A cause with its explanation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Finding {
    /// The cause, for programs.
    pub cause: Cause,
    /// Sentences for operators, without a final period.
    pub message: String,
}

/// What an operator can do with a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Stay at the step.
    Pause,
    /// End a pause.
    Resume,
    /// Make the next step now.
    Promote,
    /// Give the canaries all calls now.
    PromoteAll,
    /// Roll the canaries back.
    Abort,
}

/// What the leader can do with a rollout. Each move stores a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Move {
    /// Keep the state.
    Stay,
    /// Hold the rollout, or update the cause of the hold.
    Hold,
    /// End the hold.
    Continue,
    /// Pause the rollout as planned.
    Pause,
    /// Make the next step. After the last step, the rollout is done or the bake has passed.
    Advance,
    /// Roll the canaries back.
    RollBack,
    /// Record that the controls are torn down.
    EndTeardown,
    /// Go to the step of [`Rollout::step_back_target`].
    StepBack,
    /// Step back to the first step, however little capacity the controls have. That shows whether
    /// they can take the calls of a rollback.
    TryRollBack,
    /// Undo a step back. The step from which it was made begins again.
    Return,
    /// Keep the state, and notify people that a control or a canary is worse.
    Warn,
    /// Record that a rollout that is done no longer steps back.
    Finalize,
}

impl Rollout {
    /// Whether the rollout has not ended.
    pub fn is_live(&self) -> bool {
        matches!(
            self.state,
            State::Starting | State::Progressing | State::Paused | State::Held
        )
    }

    /// Whether this is a bake. See [`Plan::is_bake`].
    pub fn is_bake(&self) -> bool {
        self.plan.is_bake
    }

    /// Whether the leader has work to do for the rollout: an analysis or a teardown.
    pub fn is_open(&self) -> bool {
        self.is_under_analysis() || self.awaits_teardown
    }

    /// Whether the leader still analyses the rollout, which is live, or is done and can step back.
    pub fn is_under_analysis(&self) -> bool {
        self.is_live() || self.can_step_back
    }

    /// The index of the current step, or the number of steps while the rollout is done. `None`
    /// before the first step.
    pub fn position(&self) -> Option<u32> {
        match self.state {
            State::Completed => Some(self.plan.steps.len() as u32),
            _ => self.step,
        }
    }

    /// The canary of a service.
    pub fn canary(&self, service: &ServiceName) -> Option<&Canary> {
        self.canaries
            .iter()
            .find(|canary| canary.service == *service)
    }

    /// The share of the current step, in parts per 10,000. 0 before the first step.
    pub fn share(&self) -> u32 {
        self.step.map_or(0, |step| self.plan.share(step))
    }

    /// The index of the next step. After the last step, it is the number of steps.
    pub fn next_step(&self) -> u32 {
        self.step.map_or(0, |step| step.saturating_add(1))
    }

    /// The step to which a step back leads. `None` if there is no such step.
    ///
    /// From 100% it goes down only one step, because the old release may no longer work. From
    /// above the bake step it goes to that step, where both releases have the same load. From
    /// there it goes to the first step, unless the release has shipped.
    pub fn step_back_target(&self) -> Option<u32> {
        let position = self.position()?;
        let target = if self.has_all_traffic() {
            position.saturating_sub(1)
        } else if self.has_shipped || position > self.plan.bake_step() {
            self.plan.bake_step()
        } else {
            0
        };
        (target < position).then_some(target)
    }

    /// Whether the current position routes all traffic to the canaries.
    pub fn has_all_traffic(&self) -> bool {
        self.position()
            .is_some_and(|position| self.plan.share(position) == WHOLE)
    }

    /// Whether the plan has no step after the current one.
    pub fn is_at_last_step(&self) -> bool {
        self.next_step() as usize >= self.plan.steps.len()
    }

    /// Whether this is a bake at its starting share, the only step at which it can pass.
    pub fn is_at_starting_share(&self) -> bool {
        self.is_bake() && self.is_at_last_step()
    }

    /// "bake" or "rollout", for messages.
    pub fn noun(&self) -> &'static str {
        if self.is_bake() { "bake" } else { "rollout" }
    }

    /// The state in which the leader makes steps.
    pub(crate) fn running_state(&self) -> State {
        match self.step {
            Some(_) => State::Progressing,
            None => State::Starting,
        }
    }
}

impl Canary {
    /// The names of the controls, separated by "+".
    pub fn control_names(&self) -> String {
        let names: Vec<&str> = self.controls.iter().map(GroupName::as_str).collect();
        names.join("+")
    }
}

impl Finding {
    /// Creates a finding.
    pub fn new(cause: Cause, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { cause, message }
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

/// The words of the command line.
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
