//! The table of moves: what a rollout does with the answers of its signals.
//!
//! The first row that applies decides. Two promises follow from the table, and the simulations
//! check both after each move:
//!
//! - No move gives calls to a release that is found worse at that moment. If both releases are, the
//!   control's problem comes first.
//! - A canary that is found worse is rolled back, and one that is suspected is not held above its
//!   first share. The exceptions are row 1, the obstacles in [`restrict`], and a release that has
//!   shipped.

mod bake;

use trimtab_load::causes::{LikelyCause, RecentChange};
use trimtab_proto::internal::v1::RolloutCheckpoint;
use trimtab_registry::rollout::{Cause, Finding, IfHeld, Move, Rollout, State};

use crate::assessment::Classification;
use crate::sides::Side;
use crate::step::{Phase, SETTLING, Step, TREND, WAIT_MAX, describe_time, wait_limit};

/// After so many steps back, a rollout waits for an operator.
const STEPS_BACK_MAX: u32 = 3;

pub(crate) const TRIAL: &str =
    "The control has lost capacity, so the rollback is first tried at the first step";

/// What the analysis has found about one service.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) signals: Vec<(Classification, Finding)>,
    pub(crate) worse_control: Option<Finding>,
    /// The release that is beyond the thresholds of the baseline while the other one is not.
    pub(crate) only_side_beyond: Option<Side>,
}

/// A dependency that likely causes the failures of a service.
#[derive(Debug)]
pub(crate) struct Dependency {
    pub(crate) cause: LikelyCause,
    /// Its last change, if that was shortly before its alarm.
    pub(crate) change: Option<RecentChange>,
}

/// Everything that a move depends on. Times are in intervals.
pub(crate) struct Situation<'a> {
    pub(crate) rollout: &'a Rollout,
    /// `None` before the first step.
    pub(crate) step: Option<Step>,
    pub(crate) services: Vec<&'a Findings>,
    /// Whether the planned time of the step has elapsed, and whether enough of it had calls.
    pub(crate) is_late: bool,
    pub(crate) is_complete: bool,
    /// Whether this leader has seen the calls of one minute of the step.
    pub(crate) has_seen_a_minute: bool,
    /// Whether polling callers do not use the weights of this step yet.
    pub(crate) awaits_callers: bool,
    /// The dependency that likely causes the failures of a service.
    pub(crate) dependency: Option<&'a Dependency>,
    /// How long the step has waited, how often the rollout has stepped back, and so on.
    pub(crate) past: &'a RolloutCheckpoint,
    /// Why the whole service is not compared with its baseline.
    pub(crate) unjudged_service: Option<&'a str>,
    /// Whether the controls have the capacity to take all calls back.
    pub(crate) has_full_controls: bool,
    /// Asks the registry why an action is not possible now.
    pub(crate) obstacle: &'a dyn Fn(Action) -> Option<Finding>,
}

/// What a rollout does next.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    /// The time of the step is not over, and nothing speaks against it.
    Run,
    /// The step waits. It is held when it has waited for longer than this beyond its time.
    Wait(u32),
    Hold,
    Advance,
    StepBack,
    /// The rollout undoes its step back.
    Return,
    RollBack,
    /// The rollout goes to its first step, to see whether the controls can take all calls.
    TryRollBack,
    /// A bake ends with this verdict.
    EndBake(Move),
}

/// An action with its reason.
pub(crate) type Decided = (Action, Finding);

/// Decides on the next move.
pub(crate) fn decide(situation: &Situation<'_>) -> Decided {
    if situation.rollout.is_bake() {
        return bake::decide(situation, table(situation));
    }

    let (mut action, finding) = restrict(situation, table(situation));
    let (rollout, waited) = (situation.rollout, situation.past.waited_intervals);
    if matches!(action, Action::Wait(limit) if waited > limit || rollout.state == State::Held) {
        action = Action::Hold;
    }
    // A pipeline must end, but not by giving all calls to a control that is known to be unfit.
    // After a rollout has shipped, no pipeline is waiting for it.
    let is_awaited = rollout.state != State::Paused && !rollout.has_shipped;
    let is_control_fit = situation.has_full_controls && !situation.past.is_way_back_broken;
    if action == Action::Hold
        && rollout.plan.if_held == IfHeld::RollBack
        && is_awaited
        && is_control_fit
    {
        let rollback = restrict(situation, (Action::RollBack, finding.clone()));
        if rollback.0 == Action::RollBack {
            return rollback;
        }
    }
    (action, finding)
}

fn table(situation: &Situation<'_>) -> Decided {
    let (rollout, plan, past) = (situation.rollout, &situation.rollout.plan, situation.past);
    let phase = situation.step.map(|step| step.phase);
    let is_stepped_back = rollout.stepped_back_from.is_some();
    // A shipped release can be compared with its control again only at the share of the bake.
    let is_above_repeated_bake = rollout.has_shipped && phase > Some(Phase::Bake);
    let wait = |limit, finding| (Action::Wait(limit), finding);

    // 1. The control is worse. A step back is undone, and `restrict` forbids a lower share.
    if let Some(control) = situation.worse_control()
        && is_stepped_back
        && !situation.is_other_canary_worse()
    {
        return (
            Action::Return,
            with(
                control,
                "So the rollout has undone its step back. A rollback may do harm",
            ),
        );
    }

    // The trial of a rollback is completed after a minute, unless row 1 has undone it.
    if is_stepped_back && past.is_trial && rollout.step == Some(0) {
        let reason = Finding::new(Cause::Analysis, &past.step_back_reason);
        if situation.has_seen_a_minute {
            return (Action::RollBack, reason);
        }
        return wait(u32::MAX, with(reason, TRIAL));
    }

    // 2. The canary is worse in a count. A shipped release first needs a control again.
    if let Some(worse) = situation
        .services
        .iter()
        .find_map(|service| service.find(Classification::WorseCount))
    {
        let is_done = phase == Some(Phase::Shipped);
        return (
            if is_done {
                Action::StepBack
            } else {
                Action::RollBack
            },
            worse,
        );
    }

    // 3. The canary is worse, but its load or its cold start may explain that. It gets the same
    // load as the control again, or may warm up for some minutes.
    if let Some(worse) = situation.find(Classification::WorseUnderLoad) {
        return (Action::StepBack, worse);
    }
    if let Some(worse) = situation
        .find(Classification::LastingWorseMean)
        .or_else(|| situation.find(Classification::WorseMean))
    {
        let lasts = situation.find(Classification::LastingWorseMean).is_some()
            && past.worse_intervals > TREND;
        if lasts || past.worse_intervals > WAIT_MAX {
            return (Action::RollBack, worse);
        }
        return wait(
            u32::MAX,
            with(worse, "The step waits to see whether that improves"),
        );
    }

    // 4. The whole service is worse than its baseline. A step back tests whether the canary is the
    // cause. Above the bake, a shipped release goes lower only if its control does well there.
    // But a dependency that fails after a change of its own is the better suspect, for some time.
    let service =
        situation
            .find(Classification::ServiceWorse)
            .map(|worse| match situation.dependency {
                Some(dependency) => with(worse, &dependency.describe()),
                None => worse,
            });
    if let Some(worse) = service.clone() {
        let mut services = situation.services.iter();
        let is_canary_alone =
            services.any(|service| service.only_side_beyond == Some(Side::Canary));
        let is_control_untested = is_above_repeated_bake && rollout.is_live() && !is_canary_alone;
        let can_move_back = rollout.step_back_target().is_some() || rollout.is_bake();
        if can_move_back && !is_control_untested {
            if situation
                .dependency
                .is_some_and(|dependency| dependency.change.is_some())
                && !is_canary_alone
                && past.dependency_intervals < WAIT_MAX
            {
                return wait(u32::MAX, with(worse, "So the rollout waits at this step"));
            }
            return (Action::StepBack, worse);
        }
    }
    if let Some(worse) = service {
        let sentence = if is_stepped_back && !rollout.has_shipped {
            "A step back has not ended that, so the canary's share is not the cause. But the \
             canary still runs: it may hold a lock, or run a job"
        } else {
            "The rollout waits at this step"
        };
        return wait(WAIT_MAX, with(worse, sentence));
    }
    if is_stepped_back && past.steps_back >= STEPS_BACK_MAX {
        let reason = Finding::new(Cause::ServiceWorse, &past.step_back_reason);
        let sentence = format!(
            "That has made the rollout step back {} times, so the release is the likely cause",
            past.steps_back
        );
        return (Action::Hold, with(reason, &sentence));
    }

    // 5. A suspicion cannot be settled. The rollout is held at its first step.
    if let Some(suspicion) = situation.find(Classification::Suspected) {
        let may_step_back = rollout.step_back_target().is_some()
            && !rollout.has_shipped
            && !rollout.is_suspicion_overruled;
        return match past.suspected_intervals > SETTLING || rollout.state == State::Held {
            false => wait(u32::MAX, suspicion),
            true if may_step_back => (Action::StepBack, suspicion),
            true => (Action::Hold, suspicion),
        };
    }

    // 6. A signal is inconclusive, or calls are too few.
    if let Some(unclear) = situation.find(Classification::Inconclusive) {
        return wait(wait_limit(plan), unclear);
    }
    if let Some(unsettled) = situation.find(Classification::ServiceUnsettled) {
        return wait(WAIT_MAX, unsettled);
    }
    if let Some(too_few) = situation
        .find(Classification::TooFewCalls)
        .filter(|_| situation.is_late)
    {
        return wait(wait_limit(plan), too_few);
    }
    if situation.awaits_callers {
        let message = "callers that poll do not use the new weights yet";
        return wait(wait_limit(plan), Finding::new(Cause::Analysis, message));
    }

    // 7. None of these. A step back ends when the service has been healthy for some minutes, and
    // any other step when its time is over.
    if is_stepped_back && (is_above_repeated_bake || !rollout.has_shipped) {
        let (reason, settling) = (&past.step_back_reason, describe_time(plan, SETTLING));
        if past.healthy_intervals >= SETTLING {
            let message = format!("the service has been within its thresholds for {settling}");
            return (Action::Return, Finding::new(Cause::None, message));
        }
        let message = format!(
            "{reason}. The rollout returns when the service has been healthy for {settling}"
        );
        return wait(WAIT_MAX, Finding::new(Cause::ServiceWorse, message));
    }
    let has_passed = situation.is_complete && rollout.is_live();
    (
        if has_passed {
            Action::Advance
        } else {
            Action::Run
        },
        Finding::default(),
    )
}

/// Replaces an action that would do harm, or is not possible, with a wait or a hold in place.
fn restrict(situation: &Situation<'_>, (action, finding): Decided) -> Decided {
    let (plan, past) = (&situation.rollout.plan, situation.past);
    let verb = match action {
        Action::Run | Action::Wait(_) | Action::Hold | Action::EndBake(_) => {
            return (action, finding);
        }
        Action::Advance | Action::Return => {
            let obstacle = (situation.obstacle)(action);
            return obstacle.map_or((action, finding), |obstacle| {
                (Action::Wait(wait_limit(plan)), obstacle)
            });
        }
        Action::StepBack => "does not step back",
        Action::RollBack | Action::TryRollBack => "is not rolled back",
    };
    // An outage of the whole service often ends by itself.
    let in_place = if finding.cause == Cause::ServiceWorse && situation.rollout.is_live() {
        Action::Wait(WAIT_MAX)
    } else {
        Action::Hold
    };
    // A control that has shrunk may fail more calls than the canary does. A trial would end a
    // pause.
    let needs_trial = action == Action::RollBack
        && !situation.has_full_controls
        && finding.cause != Cause::CanaryGone
        && situation.rollout.step > Some(0)
        && situation.rollout.state != State::Paused;

    let (instead, reason) = if let Some(control) = situation.worse_control() {
        (in_place, control.message)
    } else if past.is_way_back_broken && (action == Action::StepBack || needs_trial) {
        (
            in_place,
            "the control was worse in an earlier step back".to_owned(),
        )
    } else if plan.report_only {
        (Action::Hold, "of --report-only".to_owned())
    } else if let Some(obstacle) = (situation.obstacle)(action) {
        (Action::Hold, obstacle.message)
    } else if needs_trial {
        return (Action::TryRollBack, finding);
    } else {
        return (action, finding);
    };
    (
        instead,
        with(finding, &format!("It {verb}, because {reason}")),
    )
}

/// Adds sentences to a finding. Two findings can share a sentence, and it is said only once.
pub(crate) fn with(mut finding: Finding, sentences: &str) -> Finding {
    for sentence in sentences.split(". ") {
        if !finding.message.split(". ").any(|said| said == sentence) {
            finding.message.extend([". ", sentence]);
        }
    }
    Finding::new(finding.cause, finding.message)
}

impl Dependency {
    fn describe(&self) -> String {
        match &self.change {
            Some(change) => format!("{}. {change}", self.cause),
            None => self.cause.to_string(),
        }
    }
}

impl Findings {
    /// The reason of the first signal with this classification.
    pub(crate) fn find(&self, classification: Classification) -> Option<Finding> {
        let found = self.signals.iter().find(|(own, _)| *own == classification);
        found.map(|(_, finding)| finding.clone())
    }

    /// Whether only the control makes the service worse. Going on then ends the harm.
    fn is_control_the_cause(&self) -> bool {
        self.worse_control.is_some() && self.only_side_beyond == Some(Side::Control)
    }
}

impl Situation<'_> {
    /// The reason of the first signal with this classification. A service does not count while only
    /// its control does harm, because each wait would prolong that.
    pub(crate) fn find(&self, classification: Classification) -> Option<Finding> {
        let mut services = self
            .services
            .iter()
            .filter(|service| !service.is_control_the_cause());
        services.find_map(|service| service.find(classification))
    }

    pub(crate) fn worse_control(&self) -> Option<Finding> {
        self.services
            .iter()
            .find_map(|service| service.worse_control.clone())
    }

    /// Whether a canary is worse in a service whose control is not.
    fn is_other_canary_worse(&self) -> bool {
        let others = self
            .services
            .iter()
            .filter(|service| service.worse_control.is_none());
        others
            .flat_map(|service| &service.signals)
            .any(|(classification, _)| *classification >= Classification::WorseMean)
    }
}
