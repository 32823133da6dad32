//! Explains a deploy's condition: what was found, how it got here and what that has cost.

use trimtab_proto::internal::v1::{RequestCount, RolloutCheckpoint};
use trimtab_proto::v1::{RolloutCause, StepBack};
use trimtab_registry::history::ChangeKind;
use trimtab_registry::plural::{format_count, pluralize};
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{Cause, Finding, Phase, Rollout, State};

use super::condition::Problem;
use super::{Situation, join_groups};
use crate::checkpoint::{finding_from_wire, monitors_service};
use crate::messages::LISTED_MAX;
use crate::messages::reasons::with_prefix;

/// Returns why a rollout is in its current state, or what it's waiting for.
///
/// Both the rollout and its checkpoint can supply an explanation. The checkpoint's is preferred
/// because its numbers are more recent.
pub fn explain(rollout: &Rollout, checkpoint: &RolloutCheckpoint) -> Finding {
    let stored = rollout.finding.clone();
    let progress = checkpoint.progress();
    let Some(waits_for) = &progress.waits_for else {
        return match (rollout.state(), stored.cause) {
            // The stored finding explains the move to this step, which now has its own data.
            (State::Progressing, _) if progress.elapsed_intervals > 0 => Finding::default(),
            (State::Completed, Cause::None | Cause::NoData | Cause::Operator) => stored,
            // The rollout couldn't step back from a problem, which replaced its verdict.
            (State::Completed, cause) => Finding {
                cause,
                sentences: with_prefix("earlier, ", stored.sentences),
            },
            _ => stored,
        };
    };

    let latest = finding_from_wire(waits_for);
    let is_teardown_blocked = waits_for.cause() == RolloutCause::None;
    let addition = match rollout.phase {
        _ if rollout.is_paused() => {
            with_prefix("if resumed, it would still wait: ", latest.sentences)
        }
        Phase::Monitoring | Phase::Ended(_) if is_teardown_blocked && rollout.awaits_teardown => {
            with_prefix("teardown is pending: ", latest.sentences)
        }
        Phase::Monitoring if is_teardown_blocked => return stored,
        Phase::Ended(_) => return stored,
        _ => return latest,
    };
    addition.into_iter().fold(stored, Finding::and)
}

impl Situation<'_> {
    pub(super) fn reasons(
        &self,
        problem: Option<&Problem<'_>>,
        steps_back: &[StepBack],
    ) -> Vec<String> {
        let alarm = problem.and_then(|problem| problem.evidence.alarm);
        let mut reasons = Vec::new();
        if let Some(alarm) = alarm {
            // The analysis has figures for another window, which would seem to contradict these.
            let waits_for = self.checkpoint.progress().waits_for.as_ref();
            let has_figures = waits_for.is_some_and(|finding| {
                matches!(
                    finding.cause(),
                    RolloutCause::Analysis | RolloutCause::ServiceWorse
                )
            });
            // During a trial, its figures are the ones that led to the trial.
            let phase = self.rollout.map(|rollout| rollout.phase);
            if !has_figures || matches!(phase, Some(Phase::OnTrial(_))) {
                reasons.push(alarm.message.clone());
            }
            if !alarm.likely_cause.is_empty() {
                reasons.push(format!("the likely cause is {}", alarm.likely_cause));
            }
        }

        if let Some(rollout) = self.rollout {
            reasons.extend(explain(rollout, self.checkpoint).sentences);
            reasons.extend(describe_steps_back(rollout, steps_back));

            let has_stopped = rollout.steps_back > 0
                || rollout.state() == State::RolledBack
                || (rollout.is_held() && problem.is_some());
            if has_stopped {
                reasons.extend(self.describe_harm(rollout));
            }
            reasons.extend(self.describe_missing_baseline(rollout));
        }

        for reason in &mut reasons {
            self.capitalize(reason);
        }
        reasons
    }

    /// Returns the rollout's moves down, oldest first. They're the same in each of its services.
    pub(super) fn steps_back(&self) -> Vec<StepBack> {
        let (Some(rollout), Some(release)) = (self.rollout, self.releases.first()) else {
            return Vec::new();
        };

        let revisions = rollout.id..=rollout.route_revision;
        let changes = release.service.history().filter(|change| {
            change.kind == ChangeKind::StepBack && revisions.contains(&change.revision)
        });
        let steps = changes.filter_map(|change| {
            Some(StepBack {
                revision: change.revision.0,
                from_basis_points: change.before.as_ref()?.weights.get(release.group),
                to_basis_points: change.after.weights.get(release.group),
                reason: change.reason.to_string(),
            })
        });

        let mut steps: Vec<_> = steps.collect();
        steps.reverse();
        steps
    }

    /// Totals the errors in a few services. A finding only covers the window that decided a move.
    fn describe_harm(&self, rollout: &Rollout) -> Vec<String> {
        let out_of = |count: RequestCount| {
            let requests = pluralize(format_count(count.requests), "request");
            format!("{} of {requests}", format_count(count.errors))
        };
        // An operator's command doesn't store the counts since the last checkpoint.
        let is_partial = !rollout.is_under_analysis() && rollout.finding.cause == Cause::Operator;
        let failed = if is_partial {
            "failed at least"
        } else {
            "failed"
        };

        let mut sentences = Vec::new();
        for (canary, service) in rollout.canaries.iter().zip(&self.checkpoint.services) {
            let new = service.canary_total.unwrap_or_default();
            let old = service.control_total.unwrap_or_default();
            if new.errors == 0 && old.errors == 0 {
                continue;
            }

            let name = match rollout.canaries.len() {
                1 => canary.group.to_string(),
                _ => format!("{} {}", canary.service, canary.group),
            };
            let noun = rollout.noun();
            let mut sentence = format!("over the whole {noun}, {name} {failed} {}", out_of(new));
            if old.errors > 0 {
                sentence += &format!(
                    ", and {} {failed} {}",
                    join_groups(&canary.controls),
                    out_of(old)
                );
            }
            sentences.push(sentence);
        }
        sentences.truncate(LISTED_MAX);
        sentences
    }

    fn describe_missing_baseline(&self, rollout: &Rollout) -> Option<String> {
        let was_shipped =
            rollout.state() == State::Completed && rollout.finding.cause != Cause::Operator;
        (was_shipped && !monitors_service(self.checkpoint)).then(|| {
            "there is no baseline, so the release isn't monitored and won't step back".to_owned()
        })
    }

    /// Capitalizes a sentence, unless it starts with a name, which is case-sensitive.
    fn capitalize(&self, sentence: &mut str) {
        let first_word = sentence.split([' ', '\'', '+']).next().unwrap_or_default();
        let is_name = self.releases.iter().any(|release| {
            let mut groups = release.old.iter().chain([release.group]);
            release.service.name().as_str() == first_word
                || groups.any(|group| group.as_str() == first_word)
        });
        if !is_name && let Some(first) = sentence.get_mut(..1) {
            first.make_ascii_uppercase();
        }
    }
}

/// Lists the steps back and gives the first one's reason, unless that's the current reason.
fn describe_steps_back(rollout: &Rollout, steps_back: &[StepBack]) -> Vec<String> {
    let first = match steps_back {
        [] => return Vec::new(),
        [_] if rollout.phase.detour().is_some() => return Vec::new(),
        [first, ..] => first,
    };

    let mut path = String::new();
    let mut share = None;
    for step in steps_back {
        let from = percent(step.from_basis_points);
        let to = percent(step.to_basis_points);
        path += &match share {
            None => format!("from {from}% to {to}%"),
            Some(share) if share == step.from_basis_points => format!(", then {to}%"),
            Some(_) => format!(", and later from {from}% to {to}%"),
        };
        share = Some(step.to_basis_points);
    }
    vec![
        format!("the {} stepped back {path}", rollout.noun()),
        format!("what started it: {}", first.reason),
    ]
}
