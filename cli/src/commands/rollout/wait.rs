//! `trimtab rollout wait`: follows a rollout until it is shipped, rolled back, held or paused.

use std::future::pending;
use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use serde::Serialize;
use tokio::time::{Instant, sleep};
use trimtab_admin::AdminClient;
use trimtab_admin::rollout::RolloutKey;
use trimtab_client::registry::DEFAULT_TIMEOUT;
use trimtab_proto::v1::{Rollout, RolloutState};

use super::check::{CheckArgs, CheckRunner};
use super::progress::Progress;
use super::{confirmation, screen};
use crate::actor::default_actor;
use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::format::format_seconds;
use crate::output::rollout::{
    awaited_step, description, has_ended, is_bake, noun, release, summary,
};
use crate::signals::shutdown_requested;

/// The interval between requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const NO_LEADER: &str = "the replicas that answer have no leader";

pub(super) const EXAMPLES: &str = "\
Follows the newest rollout of the service, also while the registry has no leader or restarts. There
is no time limit without --timeout. Ctrl-C and --timeout end only the wait: the rollout goes on.

Exit codes:
  0  shipped, and all callers use the new release
  1  GROUP is not the latest rollout's canary, or it shipped but the route has since been replaced
  4  shipped, but not every caller acknowledged it within 30 seconds
  5  not shipped: rolled back, or taken over by another change
  6  not finished: held, paused, or the wait was ended. A pause for --check does not end the wait

Examples:
  trimtab rollout wait catalog v42 --timeout 45m
  trimtab rollout wait catalog v42 --check ./smoke-test    take over the checks of a job that ended";

#[derive(Debug, Args)]
pub(super) struct WaitArgs {
    /// A service of the rollout
    service: String,

    /// The release that is meant. The command fails if it is not the canary
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    group: Option<String>,

    #[command(flatten)]
    check: CheckArgs,
}

/// The result in JSON. The other rollout commands have the same field.
#[derive(Debug, Serialize)]
struct WaitReport<'a> {
    rollout: &'a Rollout,
}

pub(super) async fn run(args: &WaitArgs, context: &Context) -> Result<(), CliError> {
    let key = RolloutKey::Service(args.service.clone());
    let outcome = for_outcome(
        context,
        key,
        args.group.as_deref(),
        args.check.runner(&default_actor()),
    )
    .await?;
    finish(context, &outcome).await
}

/// Follows a rollout or a bake that this command has started or joined.
pub(super) async fn for_started(
    context: &Context,
    rollout: &Rollout,
    check: Option<CheckRunner>,
) -> Result<(), CliError> {
    // Without a terminal, the screen with the warnings appears only when the rollout has ended.
    // That is too late to act on them, so they are printed now.
    if !context.output.is_interactive() {
        for warning in &rollout.warnings {
            context.output.warn(warning);
        }
    }

    let outcome = for_outcome(context, RolloutKey::Id(rollout.id), None, check).await?;
    finish(context, &outcome).await
}

/// Follows a bake that must pass before this command can start its own. Prints no result if it
/// passes, so that stdout contains only one.
pub(super) async fn for_earlier_bake(context: &Context, bake: &Rollout) -> Result<(), CliError> {
    let outcome = for_outcome(context, RolloutKey::Id(bake.id), None, None).await?;
    if matches!(
        outcome.state(),
        RolloutState::Passed | RolloutState::Completed
    ) {
        return Ok(());
    }

    let hint = "that bake has other options. To start over with these, use --replace";
    finish(context, &outcome)
        .await
        .map_err(|error| match error.reason() {
            ErrorReason::Held => error.hint(hint),
            _ => error,
        })
}

/// Follows a rollout until it ends or needs an operator.
async fn for_outcome(
    context: &Context,
    key: RolloutKey,
    group: Option<&str>,
    check: Option<CheckRunner>,
) -> Result<Rollout, CliError> {
    let admin = context.admin.clone().with_timeout(DEFAULT_TIMEOUT);
    let mut progress = Progress::new(context);
    let interrupted = shutdown_requested()?;

    let ended = tokio::select! {
        // A signal such as Ctrl-C also ends the command of `--check`. The signal is polled first,
        // because otherwise the check would count as failed and abort the rollout.
        biased;
        () = interrupted => Err("interrupted".to_owned()),
        result = follow(&admin, key, group, check, &mut progress) => Ok(result),
        limit = wait_for_timeout(context) => Err(format!("no answer within {}", format_seconds(limit))),
    };
    progress.erase()?;

    match ended {
        Ok(result) => result,
        Err(reason) => Err(abandoned_error(context, &reason, &progress)),
    }
}

/// Resolves when `--timeout` is over, with its value.
async fn wait_for_timeout(context: &Context) -> Duration {
    let Some(limit) = context.timeout() else {
        return pending().await;
    };
    sleep(context.remaining_wait()).await;
    limit
}

/// Returns the rollout when it has ended, or waits for a person.
async fn follow(
    admin: &AdminClient,
    mut key: RolloutKey,
    group: Option<&str>,
    mut check: Option<CheckRunner>,
    progress: &mut Progress,
) -> Result<Rollout, CliError> {
    loop {
        match admin.rollout(&key).await {
            // A replica without a leader may have an old state, which must not become the result.
            Ok(response) if response.possibly_stale => progress.show_outage(NO_LEADER)?,
            Ok(response) => {
                let rollout = response.rollout.unwrap_or_default();
                if let RolloutKey::Service(service) = &key {
                    check_release(&rollout, service, group)?;
                }
                // From now on, ask by id. A request by service could return a newer rollout.
                key = RolloutKey::Id(rollout.id);

                let is_stale = match &mut check {
                    Some(check) => check.advance(admin, &rollout, progress).await?,
                    None => false,
                };
                if !is_stale {
                    if has_outcome(&rollout) {
                        return Ok(rollout);
                    }
                    progress.show(rollout, check.as_ref().is_some_and(CheckRunner::is_running))?;
                }
            }
            Err(error) if error.is_transient() => progress.show_outage(&error.to_string())?,
            Err(error) => return Err(error.into()),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks that the newest rollout of a service is the one that is meant.
fn check_release(rollout: &Rollout, service: &str, group: Option<&str>) -> Result<(), CliError> {
    let hint = format!("to list the rollouts: trimtab rollout status {service} --list");
    // A bake is refused: if it passed, the exit code 0 would wrongly say that the release has
    // shipped.
    if is_bake(rollout) {
        let message = format!("service {service} has had a bake since its last rollout");
        return Err(CliError::new(ErrorReason::Rejected, message).hint(hint));
    }

    let target = rollout
        .targets
        .iter()
        .find(|target| target.service == service);
    let (Some(target), Some(group)) = (target, group) else {
        return Ok(());
    };
    let canary = &target.canary;
    if canary == group {
        return Ok(());
    }
    let message =
        format!("the canary of the newest rollout of service {service} is {canary}, not {group}");
    Err(CliError::new(ErrorReason::Rejected, message).hint(hint))
}

/// Whether the wait is over: the rollout has ended or needs a person. A pause for a check does not
/// end the wait.
fn has_outcome(rollout: &Rollout) -> bool {
    match rollout.state() {
        RolloutState::Held => true,
        RolloutState::Paused => awaited_step(rollout).is_none(),
        _ => has_ended(rollout),
    }
}

/// Prints the answer, and waits for the callers if the rollout has ended by its own move.
async fn finish(context: &Context, rollout: &Rollout) -> Result<(), CliError> {
    let print_result = print(context, rollout);
    let context = context.for_next_change();
    let confirm = async || confirmation::wait_for_callers(&context, rollout, Instant::now()).await;

    // The error of a closed stdout has the exit code 0. So `print_result` is returned only if the
    // rollout has succeeded, or a failed rollout would look like a success.
    let (exit, outcome) = match rollout.state() {
        RolloutState::Completed => return confirm().await.and(print_result),
        RolloutState::RolledBack => {
            if let Err(unconfirmed) = confirm().await {
                context.output.warn(unconfirmed.message());
            }
            (ErrorReason::RolledBack, "not shipped")
        }
        RolloutState::TakenOver => (ErrorReason::RolledBack, "not shipped"),
        RolloutState::Passed | RolloutState::NotAnalyzed => return print_result,
        _ => (ErrorReason::Held, "not finished"),
    };
    let message = format!("{outcome}: {}", summary(rollout));
    Err(CliError::new(exit, message))
}

/// Prints the last known state of a rollout that has no answer yet.
fn abandoned_error(context: &Context, reason: &str, progress: &Progress) -> CliError {
    let outage = progress.outage();
    let Some(rollout) = progress.last() else {
        let cause = outage.unwrap_or("no replica has answered");
        let message = format!("{reason}, and the state of the rollout is unknown: {cause}");
        return CliError::new(ErrorReason::Held, message);
    };

    // An error is ignored, because a closed stdout would end the command with the exit code 0.
    let _ = print(context, rollout);
    let message = match outage {
        None => format!(
            "{reason}; the {} goes on: {}",
            noun(rollout),
            description(rollout)
        ),
        Some(outage) => format!("{reason}; the state that is shown may be old: {outage}"),
    };

    let release = release(rollout);
    let wait = if is_bake(rollout) {
        "repeat this command".to_owned()
    } else if rollout.plan().pause_for_checks {
        format!("trimtab rollout wait {release} --check COMMAND")
    } else {
        format!("trimtab rollout wait {release}")
    };
    CliError::new(ErrorReason::Held, message)
        .hint(format!("to wait again: {wait}"))
        .hint(format!("to go back: trimtab rollout abort {release}"))
}

fn print(context: &Context, rollout: &Rollout) -> Result<(), CliError> {
    let text = |_: &WaitReport<'_>| screen::text(rollout, context.uses_tls);
    context.output.result(&WaitReport { rollout }, text)
}
