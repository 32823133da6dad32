//! One-line summaries of a rollout's state.

use std::time::Duration;

use anstyle::Style;
use trimtab_admin::percent::{Percent, TOTAL_BASIS_POINTS};
use trimtab_proto::v1::{Rollout, RolloutCause, RolloutState};

use crate::output::format::format_seconds;
use crate::output::table::{BAD, GOOD, NOTICE, PLAIN};

/// Returns whether the rollout is in a terminal state.
pub(crate) fn has_ended(rollout: &Rollout) -> bool {
    matches!(
        rollout.state(),
        RolloutState::Completed
            | RolloutState::RolledBack
            | RolloutState::TakenOver
            | RolloutState::Passed
            | RolloutState::NotAnalyzed
    )
}

pub(crate) fn is_bake(rollout: &Rollout) -> bool {
    rollout.plan().is_bake
}

/// Returns whether `rollout` is a bake whose canary has the same traffic share as when the bake
/// began.
///
/// A bake never goes above its starting share, so that share is the last step in its plan. A bake
/// that has stepped back must return to that step before it can pass.
pub(crate) fn is_at_starting_share(rollout: &Rollout) -> bool {
    let next_step = rollout.step.map(|step| step as usize + 1);
    is_bake(rollout) && next_step == Some(rollout.plan().steps_basis_points.len())
}

/// Returns whether the service has degraded since the rollout completed.
pub(crate) fn is_failing_since_completion(rollout: &Rollout) -> bool {
    rollout.can_step_back && rollout.cause() == RolloutCause::ServiceWorse
}

/// Returns "rollout" or "bake".
pub(crate) fn noun(rollout: &Rollout) -> &'static str {
    if is_bake(rollout) { "bake" } else { "rollout" }
}

/// Returns the color for the rollout's state.
pub(crate) fn style(rollout: &Rollout) -> Style {
    match rollout.state() {
        RolloutState::Completed if is_failing_since_completion(rollout) => BAD,
        RolloutState::Completed if rollout.cause() == RolloutCause::NoData => NOTICE,
        RolloutState::Completed | RolloutState::Passed => GOOD,
        RolloutState::Held | RolloutState::RolledBack => BAD,
        RolloutState::Paused
        | RolloutState::TakenOver
        | RolloutState::NotAnalyzed
        | RolloutState::Unspecified => NOTICE,
        _ if rollout.stepped_back_from_basis_points.is_some() => NOTICE,
        RolloutState::Starting | RolloutState::Progressing => PLAIN,
    }
}

/// Returns the traffic share of the latest step reached, or `None` before the first step.
pub(crate) fn share(rollout: &Rollout) -> Option<Percent> {
    let steps = &rollout.plan().steps_basis_points;
    let share = steps.get(rollout.step? as usize);
    Some(Percent::from_basis_points(
        share.copied().unwrap_or(TOTAL_BASIS_POINTS),
    ))
}

/// Formats the rollout's state, such as "at 25%, next 50% in 18 s" or "held at 50%".
pub(crate) fn state(rollout: &Rollout) -> String {
    let at = match share(rollout) {
        Some(share) => format!("at {share}"),
        None => "before its first step".to_owned(),
    };
    let elapsed = format_seconds(time_to_last_change(rollout).unwrap_or_default());

    match rollout.state() {
        RolloutState::Starting => "waiting to start".to_owned(),
        RolloutState::Progressing => format_progress(rollout, &at),
        RolloutState::Paused => format!("paused {at}"),
        RolloutState::Held => format!("held {at}"),
        RolloutState::Completed if rollout.cause() == RolloutCause::NoData => {
            format!("completed after {elapsed}, but was not analyzed")
        }
        RolloutState::Completed => format!("completed after {elapsed}"),
        RolloutState::RolledBack => match rollout.stepped_back_from_basis_points {
            Some(peak) => {
                let peak = Percent::from_basis_points(peak);
                format!("rolled back from {peak}, after {elapsed}")
            }
            None => format!("rolled back {at}, after {elapsed}"),
        },
        RolloutState::TakenOver => format!("taken over {at}, after {elapsed}"),
        RolloutState::Passed if rollout.cause() == RolloutCause::Operator => {
            format!("promoted {at}, after {elapsed}")
        }
        RolloutState::Passed => format!("passed {at}, after {elapsed}"),
        RolloutState::NotAnalyzed => "was not analyzed".to_owned(),
        RolloutState::Unspecified => format!("{at}, in a state unknown to this version of trimtab"),
    }
}

/// Formats the state of a progressing rollout. `at` describes its share, such as "at 25%".
fn format_progress(rollout: &Rollout, at: &str) -> String {
    if let Some(share) = share(rollout)
        && let Some(basis_points) = rollout.stepped_back_from_basis_points
    {
        let previous_share = Percent::from_basis_points(basis_points);
        return format!("stepped back from {previous_share} to {share}");
    }

    let is_waiting = !rollout.message.is_empty();
    match (is_at_starting_share(rollout), time_left(rollout)) {
        (true, _) if is_waiting => format!("baking {at}, can't pass yet"),
        (true, Duration::ZERO) => format!("baking {at}"),
        (true, left) => format!("baking {at}, {} left", format_seconds(left)),
        (false, _) if is_waiting => format!("{at}, can't advance yet"),
        (false, _) => format!("{at}, {}", format_next_step(rollout)),
    }
}

/// Returns the time between the rollout's start and its latest change.
fn time_to_last_change(rollout: &Rollout) -> Option<Duration> {
    rollout
        .changed_at()?
        .duration_since(rollout.started_at()?)
        .ok()
}

fn format_next_step(rollout: &Rollout) -> String {
    let index = rollout.step.map_or(0, |step| step as usize + 1);
    let basis_points = rollout.plan().steps_basis_points.get(index);
    let next = Percent::from_basis_points(basis_points.copied().unwrap_or(TOTAL_BASIS_POINTS));
    match time_left(rollout) {
        Duration::ZERO => format!("next {next}"),
        remaining => format!("next {next} in {}", format_seconds(remaining)),
    }
}

/// Returns the time remaining in the current step.
fn time_left(rollout: &Rollout) -> Duration {
    let needed = rollout.step_time().unwrap_or_default();
    needed.saturating_sub(rollout.step_elapsed().unwrap_or_default())
}

/// Formats the canaries and state, such as "v42 held at 50%". Service names are included only for
/// multi-service rollouts.
pub(crate) fn summary(rollout: &Rollout) -> String {
    let canaries = match rollout.targets.as_slice() {
        [only] => only.canary.clone(),
        _ => canaries(rollout),
    };
    format!("{canaries} {}", state(rollout))
}

/// Like [`summary`], followed by the explanation if there is one.
pub(crate) fn description(rollout: &Rollout) -> String {
    match rollout.message.as_str() {
        "" => summary(rollout),
        message => format!("{}: {message}", summary(rollout)),
    }
}

/// Breaks the rollout's explanation into sentences for display. The first gives the main reason.
pub(crate) fn sentences(rollout: &Rollout) -> impl Iterator<Item = &str> {
    rollout.message.split_terminator(". ")
}

/// Formats the canaries as `trimtab rollout start` arguments, such as "cart=v17 catalog=v42".
pub(crate) fn canaries(rollout: &Rollout) -> String {
    let pairs: Vec<String> = rollout
        .targets
        .iter()
        .map(|target| format!("{}={}", target.service, target.canary))
        .collect();
    pairs.join(" ")
}

/// Returns the rollout's first service, which is enough to identify the rollout in a command.
pub(crate) fn service(rollout: &Rollout) -> &str {
    let first = rollout.targets.first();
    first.map_or("", |target| &target.service)
}

/// Returns the `SERVICE GROUP` arguments for a suggested command. Naming the group ensures that the
/// command can't affect a later release's rollout.
pub(crate) fn release(rollout: &Rollout) -> String {
    let first = rollout.targets.first();
    first.map_or_else(String::new, |target| {
        format!("{} {}", target.service, target.canary)
    })
}

/// Names every canary as a command would, such as "catalog v42" or "cart=v17 catalog=v42".
pub(crate) fn releases(rollout: &Rollout) -> String {
    match rollout.targets.len() {
        1 => release(rollout),
        _ => canaries(rollout),
    }
}

/// Returns the current step's index if the rollout is paused for a `--check`.
pub(crate) fn awaited_step(rollout: &Rollout) -> Option<u32> {
    let is_waiting =
        rollout.state() == RolloutState::Paused && rollout.cause() == RolloutCause::Check;
    if is_waiting { rollout.step } else { None }
}
