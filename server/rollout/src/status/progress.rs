//! Describes how far a deploy has got, as a phrase that follows the release's name.

use std::time::Duration;

use trimtab_proto::v1::{DeployCondition, MoveKind, NextMove};
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{Cause, Halt, Phase, Rollout, Verdict};

use super::Situation;
use crate::step::format_seconds;

impl Situation<'_> {
    pub(super) fn progress(&self, next_move: Option<&NextMove>) -> String {
        if let Some(rollout) = self.rollout {
            let is_waiting = self.checkpoint.progress().waits_for.is_some();
            return describe_rollout(rollout, next_move, is_waiting);
        }

        let share = percent(self.releases.first().map_or(0, |release| release.weight()));
        match self.healthy_condition() {
            DeployCondition::RolledBack => "was rolled back".to_owned(),
            DeployCondition::TakenOver => "was withdrawn".to_owned(),
            DeployCondition::Passed => format!("is at {share}% and passed canary analysis"),
            _ => format!("is at {share}% and has no verdict at this share"),
        }
    }
}

fn describe_rollout(rollout: &Rollout, next_move: Option<&NextMove>, is_waiting: bool) -> String {
    let share_at = |step| percent(rollout.plan.share(step));
    let share = percent(rollout.share());
    let at = match rollout.step() {
        Some(_) => format!("at {share}%"),
        None => "before its first step".to_owned(),
    };
    let advance = next_move.filter(|next| next.kind() == MoveKind::Advance);
    let time_left = advance.and_then(NextMove::due_in);

    match (rollout.phase, rollout.halt) {
        (_, Some(Halt::Paused)) => format!("paused {at}"),
        (_, Some(Halt::Held)) => format!("held {at}"),
        (Phase::Starting, None) => "waiting to start".to_owned(),
        (Phase::Climbing(_), None) => {
            let next = share_at(rollout.next_step());
            match time_left {
                Some(Duration::ZERO) => format!("{at}, next {next}%"),
                Some(left) => format!("{at}, next {next}% in {}", format_seconds(left)),
                None => format!("{at}, can't advance yet"),
            }
        }
        (Phase::Baking, None) => match time_left {
            Some(Duration::ZERO) => format!("baking {at}"),
            Some(left) => format!("baking {at}, {} left", format_seconds(left)),
            None if is_waiting => format!("baking {at}, can't pass yet"),
            None => format!("baking {at}"),
        },
        (Phase::SteppedBack(detour) | Phase::OnTrial(detour), None) => {
            format!("stepped back from {}% to {share}%", share_at(detour.origin))
        }
        (Phase::Returning(detour), None) => {
            format!("{at}, on its way back to {}%", share_at(detour.origin))
        }
        (Phase::Monitoring, None) => describe_ending(rollout, Verdict::Completed, &at),
        (Phase::Ended(ending), None) => describe_ending(rollout, ending.verdict, &at),
    }
}

/// Describes how a rollout ended. `at` gives its last share, such as "at 25%".
fn describe_ending(rollout: &Rollout, verdict: Verdict, at: &str) -> String {
    let elapsed = format_seconds(
        rollout
            .changed_at
            .saturating_duration_since(rollout.started_at),
    );
    match (verdict, rollout.finding.cause) {
        (Verdict::Completed, Cause::NoData) => {
            format!("completed after {elapsed}, but was not analyzed")
        }
        (Verdict::Completed, _) => format!("completed after {elapsed}"),
        (Verdict::RolledBack, _) => match rollout.stepped_back_from() {
            Some(origin) => {
                let peak = percent(rollout.plan.share(origin));
                format!("rolled back from {peak}%, after {elapsed}")
            }
            None => format!("rolled back {at}, after {elapsed}"),
        },
        (Verdict::TakenOver, _) => format!("taken over {at}, after {elapsed}"),
        (Verdict::Passed, Cause::Operator) => format!("promoted {at}, after {elapsed}"),
        (Verdict::Passed, _) => format!("passed {at}, after {elapsed}"),
        (Verdict::NotAnalyzed, _) => "was not analyzed".to_owned(),
    }
}
