//! `trimtab rollout wait`: follows a rollout until it is completed, rolled back, held or paused.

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

use super::check::{CheckArgs, CheckRunner, Freshness};
use super::progress::Progress;
use super::{confirmation, verdict};
use crate::actor::default_actor;
use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::format::format_seconds;
use crate::output::rollout::{awaited_step, is_bake, noun, release};
use crate::signals::shutdown_requested;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

const NO_LEADER: &str = "the reachable replicas have no leader";

pub(super) const EXAMPLES: &str = "\
Follows the service's latest rollout, continuing through leader elections and registry restarts.
Ctrl-C only stops the wait, not the rollout.

Exit codes:
  0  completed, and all callers use the new release
  1  GROUP is not the latest rollout's canary, or the route was replaced after it completed
  4  completed, but not every caller acknowledged it within 30 seconds
  5  rolled back, or taken over by another change
  6  held, paused (except for --check), interrupted or timed out

Examples:
  trimtab rollout wait catalog v42 --timeout 45m
  trimtab rollout wait catalog v42 --check ./smoke-test    take over checks from a job that exited";

#[derive(Debug, Args)]
pub(super) struct WaitArgs {
    /// Any service in the rollout
    service: String,

    /// Expected canary. The command fails if the rollout is for a different group
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    group: Option<String>,

    #[command(flatten)]
    check: CheckArgs,
}

/// JSON result, with the same `rollout` field as the other rollout commands.
#[derive(Debug, Serialize)]
struct WaitReport<'a> {
    rollout: &'a Rollout,
}

/// Why a wait ended.
enum WaitEnd<T> {
    Finished(T),
    Interrupted,
    TimedOut(Duration),
}

pub(super) async fn run(args: &WaitArgs, context: &Context) -> Result<(), CliError> {
    let key = RolloutKey::Service(args.service.clone());
    let latest = wait_for_outcome(
        context,
        key,
        args.group.as_deref(),
        args.check.runner(&default_actor()),
    )
    .await?;
    report_outcome(context, &latest).await
}

/// Follows a rollout or a bake that this command has started or joined.
pub(super) async fn follow(
    context: &Context,
    rollout: &Rollout,
    check: Option<CheckRunner>,
) -> Result<(), CliError> {
    for warning in &rollout.warnings {
        context.output.warn(warning);
    }

    let latest = wait_for_outcome(context, RolloutKey::Id(rollout.id), None, check).await?;
    report_outcome(context, &latest).await
}

/// Waits for a bake that is already running and must pass before this command can start another.
///
/// Prints no result on success, so that stdout only contains the final bake's result.
pub(super) async fn follow_earlier_bake(context: &Context, bake: &Rollout) -> Result<(), CliError> {
    let latest = wait_for_outcome(context, RolloutKey::Id(bake.id), None, None).await?;
    if matches!(
        latest.state(),
        RolloutState::Passed | RolloutState::Completed
    ) {
        return Ok(());
    }

    let hint =
        "the running bake has different options; use --restart to run it with the new options";
    report_outcome(context, &latest)
        .await
        .map_err(|error| match error.reason() {
            ErrorReason::Held => error.hint(hint),
            _ => error,
        })
}

/// Follows a rollout until it ends or needs an operator.
///
/// If the wait is interrupted or times out, prints the last known state and returns an error.
async fn wait_for_outcome(
    context: &Context,
    key: RolloutKey,
    group: Option<&str>,
    check: Option<CheckRunner>,
) -> Result<Rollout, CliError> {
    let admin = context.admin.clone().with_timeout(DEFAULT_TIMEOUT);
    let mut progress = Progress::new(context);
    let interrupted = shutdown_requested()?;

    let end = tokio::select! {
        // An OS signal that interrupts this process may also kill the `--check` command. Poll for
        // the interruption first, or the killed check could count as a failure and abort the
        // rollout.
        biased;
        () = interrupted => WaitEnd::Interrupted,
        result = poll_rollout(&admin, key, group, check, &mut progress) => {
            WaitEnd::Finished(result)
        }
        limit = wait_for_timeout(context) => WaitEnd::TimedOut(limit),
    };
    progress.erase()?;

    let reason = match end {
        WaitEnd::Finished(result) => return result,
        WaitEnd::Interrupted => "interrupted".to_owned(),
        WaitEnd::TimedOut(limit) => format!("timed out after {}", format_seconds(limit)),
    };
    if let Some(rollout) = progress.last() {
        // Ignore print errors, which would mask this failure's exit code.
        let _ = print(context, rollout);
    }
    Err(abandoned_error(&reason, &progress))
}

/// Resolves with the value of `--timeout` once it expires. Never resolves if the flag is unset.
async fn wait_for_timeout(context: &Context) -> Duration {
    let Some(limit) = context.timeout() else {
        return pending().await;
    };
    sleep(context.remaining_wait()).await;
    limit
}

/// Polls the rollout, running `--check` when needed, until the rollout ends or needs an operator.
async fn poll_rollout(
    admin: &AdminClient,
    mut key: RolloutKey,
    group: Option<&str>,
    mut check: Option<CheckRunner>,
    progress: &mut Progress,
) -> Result<Rollout, CliError> {
    loop {
        match admin.rollout(&key).await {
            // A leaderless replica may be stale, so its response must not decide the outcome.
            Ok(response) if response.possibly_stale => progress.show_outage(NO_LEADER)?,
            Ok(response) => {
                let rollout = response.rollout.unwrap_or_default();
                if let RolloutKey::Service(service) = &key {
                    check_release(&rollout, service, group)?;
                }
                // Pin the ID, since looking up by service could later return a newer rollout.
                key = RolloutKey::Id(rollout.id);

                let freshness = match &mut check {
                    Some(check) => check.advance(admin, &rollout, progress).await?,
                    None => Freshness::Current,
                };
                if freshness == Freshness::Current {
                    if has_outcome(&rollout) {
                        return Ok(rollout);
                    }
                    let is_check_running = check.as_ref().is_some_and(CheckRunner::is_running);
                    progress.show(rollout, is_check_running)?;
                }
            }
            Err(error) if error.is_transient() => progress.show_outage(&error.to_string())?,
            Err(error) => return Err(error.into()),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks that the service's latest rollout is the one that the user asked for.
fn check_release(rollout: &Rollout, service: &str, group: Option<&str>) -> Result<(), CliError> {
    let hint = format!("to list the rollouts: trimtab rollout status {service} --list");
    // Reject bakes. A passing bake would exit with code 0, which a script would take to mean that a
    // rollout had completed.
    if is_bake(rollout) {
        let message = format!("service {service} has been baked since its last rollout");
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
    let message = format!("the latest rollout of {service} is for {canary}, not {group}");
    Err(CliError::new(ErrorReason::Rejected, message).hint(hint))
}

/// Returns whether the rollout has ended or needs an operator. Pausing for a check doesn't count.
fn has_outcome(rollout: &Rollout) -> bool {
    match rollout.state() {
        RolloutState::Held => true,
        RolloutState::Paused => awaited_step(rollout).is_none(),
        _ => rollout.has_ended(),
    }
}

/// Prints the outcome and maps it to an exit code. Also waits for acks if the rollout completed or
/// was rolled back.
async fn report_outcome(context: &Context, rollout: &Rollout) -> Result<(), CliError> {
    let print_result = print(context, rollout);
    let context = context.for_next_change();
    let confirm = async || confirmation::wait_for_callers(&context, rollout, Instant::now()).await;

    // Only return a print error if the rollout succeeded. If the rollout failed, the exit code must
    // reflect that failure.
    let (reason, problem) = match rollout.state() {
        RolloutState::Completed => return confirm().await.and(print_result),
        RolloutState::RolledBack => {
            if let Err(unconfirmed) = confirm().await {
                context.output.warn(unconfirmed.message());
            }
            (ErrorReason::RolledBack, "did not succeed")
        }
        RolloutState::TakenOver => (ErrorReason::RolledBack, "did not succeed"),
        RolloutState::Passed | RolloutState::NotAnalyzed => return print_result,
        RolloutState::Held
        | RolloutState::Paused
        | RolloutState::Starting
        | RolloutState::Progressing
        | RolloutState::Unspecified => (ErrorReason::Held, "needs attention"),
    };
    let message = format!("the {} {problem}", noun(rollout));
    Err(CliError::new(reason, message))
}

/// Builds the error for an interrupted or timed-out wait.
fn abandoned_error(reason: &str, progress: &Progress) -> CliError {
    let outage = progress.outage();
    let Some(rollout) = progress.last() else {
        let cause = outage.unwrap_or("no replica responded");
        let message = format!("{reason}; the rollout's state is unknown: {cause}");
        return CliError::new(ErrorReason::Held, message);
    };

    let message = match outage {
        None => format!("{reason}; the {} is still running", noun(rollout)),
        Some(outage) => format!("{reason}; the state shown may be stale: {outage}"),
    };

    let release = release(rollout);
    let wait = if is_bake(rollout) {
        "rerun this command".to_owned()
    } else if rollout.plan().pause_for_checks {
        format!("trimtab rollout wait {release} --check COMMAND")
    } else {
        format!("trimtab rollout wait {release}")
    };
    CliError::new(ErrorReason::Held, message).hint(format!("to keep waiting: {wait}"))
}

fn print(context: &Context, rollout: &Rollout) -> Result<(), CliError> {
    let text = |_: &WaitReport<'_>| verdict::render(rollout);
    context.output.result(&WaitReport { rollout }, text)
}
