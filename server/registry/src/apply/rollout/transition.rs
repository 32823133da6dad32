//! Applies the leader's rollout decisions, rejecting stale ones.

use crate::model::command::{Change, MoveRollout};
use crate::model::outcome::{Output, RouteUpdate};
use crate::model::rejection::{Rejection, RolloutRejection, percent};
use crate::model::revision::Position;
use crate::model::rollout::{
    Cause, Finding, Halt, Move, NotificationKind, Phase, Rollout, Verdict, join_sentences,
};
use crate::model::state::Registry;
use crate::model::text::{Actor, Author, Identity, REASON_BYTES_MAX, Reason};
use crate::model::timestamp::Timestamp;

impl Registry {
    pub(crate) fn move_rollout(
        &mut self,
        at: Position,
        request: &MoveRollout,
    ) -> Result<Output, Rejection> {
        let current = self
            .rollouts
            .get(request.id)
            .ok_or(RolloutRejection::Unknown(request.id))?;

        // Reject the transition if it comes from a deposed leader, whose data is stale, or if it
        // raced with an operator's request.
        if request.term != at.term || request.from != current.revision {
            return Err(RolloutRejection::Changed.into());
        }

        let mut rollout = Rollout::clone(current);
        let output = self.apply_move(at, &mut rollout, request)?;
        rollout.checkpoint = request.checkpoint.clone();
        Ok(self.store_with_outcome(at, rollout, output))
    }

    /// Applies a transition if the rollout's state allows it.
    fn apply_move(
        &mut self,
        at: Position,
        rollout: &mut Rollout,
        request: &MoveRollout,
    ) -> Result<Output<RouteUpdate>, Rejection> {
        let finding = request.finding.clone();
        let change = &rollout.automatic_change(&history_reason(rollout, request), request.at);
        let is_running = rollout.is_live() && !rollout.is_paused();
        let is_monitoring = rollout.phase == Phase::Monitoring;

        let output = match request.to {
            Move::Stay if rollout.is_open() => self.unchanged_output(at),
            Move::Warn if rollout.is_under_analysis() => {
                let kind = match finding.cause {
                    Cause::ControlWorse => NotificationKind::ControlDegraded,
                    _ => NotificationKind::CanaryDegraded,
                };
                rollout.add_notification(kind, &finding.message(), at.revision(), request.at);
                self.unchanged_output(at)
            }
            Move::Hold if is_running => {
                self.set_halt(at, rollout, Some(Halt::Held), finding, change)
            }
            // Holding a completed rollout doesn't change its state. It only updates the finding,
            // and sends a notification if the cause has changed.
            Move::Hold if is_monitoring => {
                let before = std::mem::replace(&mut rollout.finding, finding);
                if before.cause != rollout.finding.cause {
                    let message = &request.finding.message();
                    rollout.add_notification(
                        NotificationKind::Held,
                        message,
                        at.revision(),
                        request.at,
                    );
                }
                self.unchanged_output(at)
            }
            Move::Continue if is_running => {
                self.set_halt(at, rollout, None, Finding::default(), change)
            }
            Move::Pause if is_running => {
                self.set_halt(at, rollout, Some(Halt::Paused), finding, change)
            }
            Move::Advance if is_running && rollout.phase == Phase::Baking => {
                let verdict = match finding.cause {
                    Cause::NoData => Verdict::NotAnalyzed,
                    _ => Verdict::Passed,
                };
                self.end_bake(at, rollout, verdict, finding, change)
            }
            Move::Advance if is_running => {
                let step = rollout.next_step();
                let phase = rollout.advanced_to(step);
                self.raise_share(at, rollout, step, phase, finding, change)?
            }
            Move::Return if is_running => {
                let step = rollout.return_target().ok_or(RolloutRejection::Changed)?;
                let phase = rollout.returned_to(step);
                self.raise_share(at, rollout, step, phase, finding, change)?
            }
            Move::StepBack if !rollout.is_paused() => {
                let step = self.check_step_back(rollout)?;
                let phase = Phase::SteppedBack(rollout.detour_to(step));
                let output = self.go_to_step(at, rollout, step, phase, change)?;
                rollout.finding = finding;
                output
            }
            Move::TryRollBack if is_running && rollout.step() > Some(0) => {
                self.check_roll_back(rollout)?;

                let forced = Change {
                    force: true,
                    ..change.clone()
                };
                let phase = Phase::OnTrial(rollout.detour_to(0));
                let output = self.go_to_step(at, rollout, 0, phase, &forced)?;
                rollout.finding = finding;
                output
            }
            Move::Finalize if is_monitoring => {
                rollout.stop_monitoring();
                // If the analysis ended with a problem, leave the teardown to an operator.
                rollout.awaits_teardown &= finding.cause == Cause::None;
                self.unchanged_output(at)
            }
            Move::RollBack if rollout.is_live() => {
                self.check_roll_back(rollout)?;
                self.roll_back(at, rollout, finding, change)?
            }
            Move::EndTeardown if rollout.awaits_teardown => {
                rollout.awaits_teardown = false;
                rollout.finding.sentences.extend(finding.sentences);
                self.unchanged_output(at)
            }
            _ => return Err(RolloutRejection::Changed.into()),
        };

        Ok(output)
    }

    /// Moves to a higher step if every group has enough capacity.
    fn raise_share(
        &mut self,
        at: Position,
        rollout: &mut Rollout,
        step: u32,
        phase: Phase,
        finding: Finding,
        change: &Change,
    ) -> Result<Output<RouteUpdate>, Rejection> {
        self.check_step(rollout, step)
            .map_err(|finding| RolloutRejection::NotReady(finding.message()))?;

        let change = rollout.checked_change(step, change);
        let output = self.go_to_step(at, rollout, step, phase, &change)?;
        rollout.finding = finding;

        // Only a rollout that completes automatically is monitored, because a manual promotion
        // overrides the analysis.
        if !rollout.is_live() && self.has_controls_available(rollout) {
            rollout.phase = Phase::Monitoring;
        }
        Ok(output)
    }
}

impl Rollout {
    /// Builds the history metadata for an automatic change, truncating `reason` if necessary.
    pub fn automatic_change(&self, reason: &str, at: Timestamp) -> Change {
        let mut end = reason.len().min(REASON_BYTES_MAX);
        while !reason.is_char_boundary(end) {
            end -= 1;
        }

        Change {
            author: Author {
                actor: Actor::parse(&format!("{} {}", self.noun(), self.id)).unwrap_or_default(),
                identity: Identity::registry(),
            },
            reason: Reason::parse(&reason[..end]).unwrap_or_default(),
            at,
            ..Change::default()
        }
    }
}

/// Returns the reason to record in the history for a move.
fn history_reason(rollout: &Rollout, request: &MoveRollout) -> String {
    match (request.to, rollout.step()) {
        (Move::Advance, None) => "first step".to_owned(),
        (Move::Advance, Some(_)) => {
            // After the last step, the finding is the verdict.
            let passed = format!("the {}% step passed", percent(rollout.share()));
            join_sentences([&passed].into_iter().chain(&request.finding.sentences))
        }
        (Move::Return, _) => format!("resumed after stepping back: {}", request.finding.message()),
        _ => request.finding.message(),
    }
}
