//! Describes what a rollout will do if nothing changes.
//!
//! The decision table states its expectation where it checks the corresponding timer, so the two
//! can't drift apart.

use std::time::Duration;

use trimtab_proto::duration;
use trimtab_proto::internal::v1::{Diagnosis, RolloutCheckpoint};
use trimtab_proto::v1::{DeployCondition, MoveKind, NextMove};
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{Phase, Rollout};
use trimtab_registry::route::WHOLE;

use super::Situation;
use super::condition::Problem;
use crate::checkpoint::monitors_service;
use crate::step::{self, INTERVALS_PER_MINUTE, Step, format_seconds};

/// An expected move. Durations are counts of intervals, and `None` depends on the evidence.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Expected {
    /// The step passes.
    Advance(u32),
    /// The problem has lasted long enough to step back.
    StepBack(u32),
    /// The rollout gives up on a dependency's recovery, and steps back.
    StepBackUnlessDependencyRecovers(u32),
    /// The service has been healthy for long enough to undo a step back.
    Return(u32),
    /// A step back is undone because the control is worse.
    ReturnFromWorseControl(u32),
    RollBackIfConfirmed,
    RollBackAfterTrial(u32),
    RollBackUnlessWarm(u32),
    /// The wait times out.
    Hold(Option<u32>),
    /// The same, with `--if-held rollback`.
    RollBackInsteadOfHold(Option<u32>),
    /// The rollout can't do anything about its problem.
    Nothing,
    EndMonitoring(u32),
}

impl Expected {
    pub(crate) fn render(self, rollout: &Rollout) -> NextMove {
        let (kind, intervals) = self.kind_and_intervals();
        let due_in = intervals.map(|count| step::interval(&rollout.plan).saturating_mul(count));
        let when = match due_in {
            Some(Duration::ZERO) => " shortly".to_owned(),
            // These come sooner if the problem gets worse, or is confirmed.
            Some(delay) if matches!(self, Self::StepBack(_) | Self::Hold(_)) => {
                format!(" within about {}", format_seconds(delay))
            }
            Some(delay) => format!(" in about {}", format_seconds(delay)),
            None => String::new(),
        };

        NextMove {
            kind: kind.into(),
            due_in: due_in.map(duration::to_wire),
            description: self.describe(rollout, &when),
        }
    }

    fn kind_and_intervals(self) -> (MoveKind, Option<u32>) {
        match self {
            Self::Advance(count) => (MoveKind::Advance, Some(count)),
            Self::StepBack(count) | Self::StepBackUnlessDependencyRecovers(count) => {
                (MoveKind::StepBack, Some(count))
            }
            Self::Return(count) | Self::ReturnFromWorseControl(count) => {
                (MoveKind::Return, Some(count))
            }
            Self::RollBackIfConfirmed => (MoveKind::RollBack, None),
            Self::RollBackAfterTrial(count) | Self::RollBackUnlessWarm(count) => {
                (MoveKind::RollBack, Some(count))
            }
            Self::Hold(count) => (MoveKind::Hold, count),
            Self::RollBackInsteadOfHold(count) => (MoveKind::RollBack, count),
            Self::Nothing => (MoveKind::None, None),
            Self::EndMonitoring(count) => (MoveKind::EndMonitoring, Some(count)),
        }
    }

    fn describe(self, rollout: &Rollout, when: &str) -> String {
        let noun = rollout.noun();
        let share = |step: Option<u32>| percent(step.map_or(0, |step| rollout.plan.share(step)));
        let down = share(rollout.step_back_target());
        let up = share(rollout.return_target());

        match self {
            Self::Advance(_) if rollout.is_held() => {
                format!("The {noun} will continue if the problem doesn't come back")
            }
            Self::Advance(_) => String::new(),
            Self::StepBack(_) if rollout.has_all_traffic() => {
                format!("The {noun} will step back to {down}%{when} if this continues")
            }
            Self::StepBack(_) => format!(
                "The {noun} will step back to {down}%{when} if this continues and the old release \
                 does no worse"
            ),
            Self::StepBackUnlessDependencyRecovers(_) => {
                format!("The {noun} will step back to {down}%{when} unless the dependency recovers")
            }
            Self::Return(_) => {
                format!("The {noun} will return to {up}%{when} if the service stays healthy")
            }
            Self::ReturnFromWorseControl(_) => {
                format!("The {noun} will return to {up}%{when} if the old release stays worse")
            }
            Self::RollBackIfConfirmed => {
                "The new release will be rolled back if canary analysis confirms the problem".into()
            }
            Self::RollBackAfterTrial(_) => format!(
                "The new release will be rolled back{when} if the old one can carry the traffic"
            ),
            Self::RollBackUnlessWarm(_) => {
                format!("The new release will be rolled back{when} unless it was only warming up")
            }
            Self::Hold(None) | Self::RollBackInsteadOfHold(None) => {
                format!("The {noun} will keep collecting requests")
            }
            Self::Hold(_) => format!("The {noun} will be held{when} if this continues"),
            Self::RollBackInsteadOfHold(_) => {
                format!("The new release will be rolled back{when} if this continues")
            }
            Self::Nothing => "Traffic won't move until you act or the problem clears".into(),
            Self::EndMonitoring(_) => {
                format!("The rollout will step back if the service degrades. Monitoring ends{when}")
            }
        }
    }
}

impl Situation<'_> {
    pub(super) fn next_move(&self, problem: Option<&Problem<'_>>) -> Option<NextMove> {
        let Some(rollout) = self.rollout else {
            return self.unattended(problem.is_some());
        };

        if rollout.is_paused() {
            return Some(self.paused(rollout));
        }
        if let Some(delay) = time_until_teardown(rollout, self.checkpoint)
            && self.diagnosis() == Diagnosis::Unspecified
        {
            return Some(self.teardown(rollout, delay, problem.is_some()));
        }

        let is_unmonitored =
            rollout.phase == Phase::Monitoring && !monitors_service(self.checkpoint);
        if !rollout.is_under_analysis() || is_unmonitored {
            return self.unattended(problem.is_some());
        }

        let Some(next_move) = &self.checkpoint.progress().next_move else {
            return Some(before_analysis(rollout));
        };
        // An alarm can find the old release worse first. The analysis is then likely to follow.
        let is_old_release_worse =
            problem.is_some_and(|problem| problem.condition == DeployCondition::OldReleaseWorse);
        match next_move.kind() {
            MoveKind::StepBack | MoveKind::RollBack if is_old_release_worse => Some(undecided()),
            _ => Some(next_move.clone()),
        }
    }

    fn paused(&self, rollout: &Rollout) -> NextMove {
        let mut description = format!("The {} won't advance until it's resumed", rollout.noun());
        let can_roll_back = !rollout.plan.report_only
            && !self.registry.is_fleet_too_small(rollout)
            && self.worse_serving_control().is_none()
            && self.registry.check_roll_back(rollout).is_ok();
        if can_roll_back {
            description += ", but can still roll back";
        }
        no_move(description)
    }

    fn teardown(&self, rollout: &Rollout, delay: Duration, has_problem: bool) -> NextMove {
        let when = match delay {
            Duration::ZERO => "as soon as possible".to_owned(),
            _ => format!("in {}", format_seconds(delay)),
        };
        let mut description = format!("{} will be torn down {when}", self.old_names());
        if has_problem {
            description += ", but not until the alarms clear";
        } else if rollout.phase == Phase::Monitoring && monitors_service(self.checkpoint) {
            description += ", unless the service degrades and the rollout steps back";
        }

        NextMove {
            kind: MoveKind::TearDown.into(),
            due_in: Some(duration::to_wire(delay)),
            description,
        }
    }

    /// Says so if a release that nothing is watching is unfinished or has a problem.
    fn unattended(&self, has_problem: bool) -> Option<NextMove> {
        let is_unfinished = self.current_releases().any(|release| {
            let is_partial = (1..WHOLE).contains(&release.weight());
            !release.old.is_empty() && (is_partial || release.needs_verdict())
        });
        if !is_unfinished && !has_problem {
            return None;
        }

        let description = match self.healthy_condition() {
            DeployCondition::Passed if !has_problem => {
                "The weights stay as they are until you change them"
            }
            _ => "Nothing is analyzing it, so traffic won't move automatically",
        };
        Some(no_move(description.into()))
    }
}

/// Returns the expected move while the current step's first interval is still running.
fn before_analysis(rollout: &Rollout) -> NextMove {
    match (rollout.phase, rollout.step()) {
        _ if rollout.is_held() => Expected::Nothing.render(rollout),
        // The bake may resume where it left off, which only the analysis knows.
        (Phase::Baking, _) if rollout.steps_back > 0 => no_move(String::new()),
        (Phase::Climbing(_) | Phase::Baking, Some(step)) => {
            Expected::Advance(Step::new(&rollout.plan, step).intervals).render(rollout)
        }
        (Phase::OnTrial(_), _) => {
            Expected::RollBackAfterTrial(INTERVALS_PER_MINUTE).render(rollout)
        }
        (Phase::Monitoring, _) => {
            no_move("The rollout will step back if the service degrades".into())
        }
        (Phase::Starting, _) => no_move(String::new()),
        _ => undecided(),
    }
}

fn undecided() -> NextMove {
    no_move("The next move depends on how both releases do at this share".into())
}

fn no_move(description: String) -> NextMove {
    NextMove {
        kind: MoveKind::None.into(),
        due_in: None,
        description,
    }
}

/// Returns the time until a completed rollout tears down its controls, if it's going to.
pub fn time_until_teardown(rollout: &Rollout, checkpoint: &RolloutCheckpoint) -> Option<Duration> {
    if !rollout.awaits_teardown {
        return None;
    }

    let plan = &rollout.plan;
    let seconds = plan.teardown_after_seconds?;
    let elapsed = step::interval(plan).saturating_mul(checkpoint.progress().elapsed_intervals);
    Some(Duration::from_secs(seconds.into()).saturating_sub(elapsed))
}
