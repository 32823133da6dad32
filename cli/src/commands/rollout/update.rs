//! `trimtab rollout pause`, `resume`, `promote` and `abort`.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use tokio::time::Instant;
use trimtab_admin::rollout::RolloutUpdate;
use trimtab_proto::v1::{RolloutAction, UpdateRolloutResponse};

use super::{confirmation, screen};
use crate::args::{RecordArgs, RequestIdArgs, WaitingArgs};
use crate::change;
use crate::context::Context;
use crate::error::CliError;

#[derive(Debug, Args)]
pub(super) struct UpdateArgs {
    /// Any service in the rollout
    service: String,

    /// Expected canary. Nothing changes if the rollout is for a different group
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    group: Option<String>,

    #[command(flatten)]
    record: RecordArgs,

    #[command(flatten)]
    request_id: RequestIdArgs,
}

#[derive(Debug, Args)]
pub(super) struct TrafficUpdateArgs {
    #[command(flatten)]
    update: UpdateArgs,

    #[command(flatten)]
    waiting: WaitingArgs,

    /// Shift traffic even if the receiving groups have too few ready instances
    #[arg(long)]
    force: bool,
}

/// Pauses or resumes a rollout. Weights don't change, so there are no acks to wait for.
pub(super) async fn set_state(
    args: &UpdateArgs,
    action: RolloutAction,
    context: &Context,
) -> Result<(), CliError> {
    let force = false;
    send(args, action, force, context).await?;
    Ok(())
}

/// Promotes or aborts a rollout, then waits for acks if requested.
pub(super) async fn shift_traffic(
    args: &TrafficUpdateArgs,
    action: RolloutAction,
    context: &Context,
) -> Result<(), CliError> {
    let sent_at = Instant::now();
    let response = send(&args.update, action, args.force, context).await?;
    if response.dry_run {
        Ok(())
    } else if args.waiting.should_wait() {
        confirmation::wait_for_callers(context, response.rollout(), sent_at).await
    } else if args.update.request_id.is_set() {
        confirmation::check_in_effect(context, response.rollout()).await
    } else {
        Ok(())
    }
}

/// Submits the update and prints the result.
async fn send(
    args: &UpdateArgs,
    action: RolloutAction,
    force: bool,
    context: &Context,
) -> Result<UpdateRolloutResponse, CliError> {
    let output = context.output;
    let mut options = args.request_id.apply(args.record.options());
    options.force = force;
    let mut request = RolloutUpdate::new(&args.service, action);
    request.group = args.group.clone();
    let response = context
        .admin
        .update_rollout(&request, &options)
        .await
        .map_err(|cause| change::to_cli_error(cause, &options))?;

    output.result(&response, |response| {
        let screen = screen::render_change(response.rollout(), response.dry_run);
        change::render_tables(&response.changes) + &screen
    })?;
    output.warnings(&response.warnings);

    if response.dry_run {
        output.note(change::DRY_RUN);
    } else if action != RolloutAction::Abort {
        // Fail if the rollout has already been undone. If the request was a retry, the response
        // contains the rollout's current state, which may reflect a rollback since the first
        // attempt.
        confirmation::check_not_undone(response.rollout())?;
    }
    Ok(response)
}
