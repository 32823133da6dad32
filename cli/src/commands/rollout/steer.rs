//! `trimtab rollout pause`, `resume`, `promote` and `abort`.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use tokio::time::Instant;
use trimtab_admin::change::ChangeOptions;
use trimtab_admin::rollout::Steering;
use trimtab_proto::v1::{RolloutAction, UpdateRolloutResponse};

use super::{confirmation, screen};
use crate::args::{RecordArgs, RequestIdArgs, WaitingArgs};
use crate::change;
use crate::context::Context;
use crate::error::CliError;

#[derive(Debug, Args)]
pub(super) struct SteerArgs {
    /// A service of the rollout
    service: String,

    /// The release that is meant. Nothing changes if it is not the canary
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    group: Option<String>,

    #[command(flatten)]
    record: RecordArgs,

    #[command(flatten)]
    request_id: RequestIdArgs,
}

#[derive(Debug, Args)]
pub(super) struct MoveArgs {
    #[command(flatten)]
    steer: SteerArgs,

    #[command(flatten)]
    waiting: WaitingArgs,

    /// Move the calls even if the groups that get them have too few ready instances
    #[arg(long)]
    force: bool,
}

/// Pauses or resumes. No weights change, so there are no callers to wait for.
pub(super) async fn set_state(
    args: &SteerArgs,
    action: RolloutAction,
    context: &Context,
) -> Result<(), CliError> {
    let force = false;
    send(args, action, force, context).await?;
    Ok(())
}

/// Promotes or aborts.
pub(super) async fn move_requests(
    args: &MoveArgs,
    action: RolloutAction,
    context: &Context,
) -> Result<(), CliError> {
    let sent = Instant::now();
    let steered = send(&args.steer, action, args.force, context).await?;
    if steered.dry_run {
        Ok(())
    } else if args.waiting.waits() {
        confirmation::wait_for_callers(context, steered.rollout(), sent).await
    } else if args.steer.request_id.is_set() {
        confirmation::check_in_effect(context, steered.rollout()).await
    } else {
        Ok(())
    }
}

/// Sends the request, and prints the result.
async fn send(
    args: &SteerArgs,
    action: RolloutAction,
    force: bool,
    context: &Context,
) -> Result<UpdateRolloutResponse, CliError> {
    let output = context.output;
    let options = ChangeOptions {
        force,
        ..args.request_id.apply(args.record.options())
    };
    let steering = Steering {
        group: args.group.clone(),
        ..Steering::new(&args.service, action)
    };
    let steered = context
        .admin
        .update_rollout(&steering, &options)
        .await
        .map_err(|cause| change::error(cause, &options))?;

    output.result(&steered, |steered| {
        let screen = screen::change_text(steered.rollout(), steered.dry_run, context.uses_tls);
        change::tables(&steered.changes) + &screen
    })?;
    output.warnings(&steered.warnings);

    if steered.dry_run {
        output.note(change::DRY_RUN);
    } else if action != RolloutAction::Abort {
        // A repeated request gets the current state of the rollout, which may have been rolled back
        // since the first request.
        confirmation::check_not_undone(steered.rollout())?;
    }
    Ok(steered)
}
