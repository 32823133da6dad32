//! Confirms that a change of a rollout is in effect, and that callers use its weights.

use tokio::time::Instant;
use trimtab_admin::rollout::RolloutKey;
use trimtab_proto::v1::{Rollout, RolloutState};

use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::rollout::{description, has_ended};
use crate::{replaced, wait};

/// Waits until all callers use the last weights of the rollout. `since` is the start of the time
/// that the report shows.
pub(super) async fn wait_for_callers(
    context: &Context,
    rollout: &Rollout,
    since: Instant,
) -> Result<(), CliError> {
    if rollout.route_revision == 0 {
        return Ok(());
    }
    let check = async || check_in_effect(context, rollout).await;
    let services = services(rollout);
    wait::for_acks(context, &services, rollout.route_revision, since, check).await
}

/// Checks that no other change has undone the last move of the rollout. A later step of the same
/// rollout does not count as undoing the move.
pub(super) async fn check_in_effect(context: &Context, rollout: &Rollout) -> Result<(), CliError> {
    if has_ended(rollout) {
        return replaced::check_routes(context, &services(rollout), rollout.route_revision).await;
    }

    let admin = context.admin.clone().with_timeout(replaced::CHECK_TIMEOUT);
    // If no replica answers, nothing shows that the step was undone, so the check passes.
    let Ok(now) = admin.rollout(&RolloutKey::Id(rollout.id)).await else {
        return Ok(());
    };
    check_not_undone(now.rollout())
}

/// Fails if the rollout was rolled back or taken over after a change that continued it.
pub(super) fn check_not_undone(rollout: &Rollout) -> Result<(), CliError> {
    match rollout.state() {
        RolloutState::RolledBack | RolloutState::TakenOver => {
            let message = format!("the change was made, and then: {}", description(rollout));
            Err(CliError::new(ErrorReason::Replaced, message))
        }
        _ => Ok(()),
    }
}

fn services(rollout: &Rollout) -> Vec<String> {
    rollout
        .targets
        .iter()
        .map(|target| target.service.clone())
        .collect()
}
