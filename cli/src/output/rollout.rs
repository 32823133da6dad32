//! One-line summaries of a rollout's state.

use trimtab_admin::percent::{Percent, TOTAL_BASIS_POINTS};
use trimtab_proto::v1::{Rollout, RolloutCause, RolloutState};

use crate::output::deploy;

pub(crate) fn is_bake(rollout: &Rollout) -> bool {
    rollout.plan().is_bake
}

/// Returns "rollout" or "bake".
pub(crate) fn noun(rollout: &Rollout) -> &'static str {
    if is_bake(rollout) { "bake" } else { "rollout" }
}

/// Formats the problem, canaries and progress, such as "v42 held at 50%". Service names are
/// included only for multi-service rollouts.
pub(crate) fn summary(rollout: &Rollout) -> String {
    deploy::summary(&subject(rollout), rollout.status())
}

/// Like [`summary`], followed by the reasons and the next move.
pub(crate) fn description(rollout: &Rollout) -> String {
    let status = rollout.status();
    let details = status
        .reasons
        .iter()
        .map(String::as_str)
        .chain(status.outlook());
    details.fold(summary(rollout), |text, sentence| text + ". " + sentence)
}

/// Names the canaries, such as "v42" or "cart=v17 catalog=v42".
pub(crate) fn subject(rollout: &Rollout) -> String {
    match rollout.targets.as_slice() {
        [only] => only.canary.clone(),
        _ => canaries(rollout),
    }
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

/// Returns the traffic share of the latest step reached, or `None` before the first step.
pub(crate) fn share(rollout: &Rollout) -> Option<Percent> {
    let steps = &rollout.plan().steps_basis_points;
    let share = steps.get(rollout.step? as usize);
    Some(Percent::from_basis_points(
        share.copied().unwrap_or(TOTAL_BASIS_POINTS),
    ))
}
