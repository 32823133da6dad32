//! Confirms that a rollout update is still in effect and has reached the callers.

use tokio::time::Instant;
use trimtab_admin::rollout::RolloutKey;
use trimtab_proto::v1::{Rollout, RolloutState};

use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::rollout::description;
use crate::{replaced, wait};

/// Waits for all callers to ack the rollout's latest weights. Reported times are relative to
/// `since`.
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

/// Checks that the rollout's latest weight change hasn't been undone. Advancing to a later step
/// doesn't count as undoing it.
pub(super) async fn check_in_effect(context: &Context, rollout: &Rollout) -> Result<(), CliError> {
    if rollout.has_ended() {
        return replaced::check_routes(context, &services(rollout), rollout.route_revision).await;
    }

    let admin = context.admin.clone().with_timeout(replaced::CHECK_TIMEOUT);
    // If the registry is unreachable, assume that the weight change is still in effect.
    let Ok(current) = admin.rollout(&RolloutKey::Id(rollout.id)).await else {
        return Ok(());
    };
    check_not_undone(current.rollout())
}

/// Returns an error if the rollout has been rolled back or taken over.
pub(super) fn check_not_undone(rollout: &Rollout) -> Result<(), CliError> {
    match rollout.state() {
        RolloutState::RolledBack | RolloutState::TakenOver => {
            let message = format!(
                "the change was applied, but the rollout has since ended: {}",
                description(rollout)
            );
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
