//! `--check`: runs a command after each step and resumes, pauses or aborts the rollout based on its
//! exit code.

mod shell;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use tokio_util::task::AbortOnDropHandle;
use trimtab_admin::AdminClient;
use trimtab_admin::change::ChangeOptions;
use trimtab_admin::rollout::{RolloutKey, RolloutUpdate};
use trimtab_client::Error;
use trimtab_proto::v1::{Rollout, RolloutAction};

use self::shell::Outcome;
use super::progress::Progress;
use crate::error::{CliError, ErrorReason};
use crate::output::rollout::{awaited_step, release, releases, service, share};

#[derive(Debug, Args)]
pub(super) struct CheckArgs {
    /// Shell command to run after each step passes. Exit code 0 continues the rollout, 75 retries
    /// the command, 126 and 127 pause, and anything else rolls back. See
    /// docs/guides/custom-checks.md
    #[arg(long, value_name = "COMMAND", value_parser = NonEmptyStringValueParser::new())]
    check: Option<String>,
}

/// Runs the `--check` command whenever a rollout pauses for it.
#[derive(Debug)]
pub(super) struct CheckRunner {
    command: String,
    actor: String,
    /// The current check. Cleared once its result has been reported to the registry or is no longer
    /// needed.
    run: Option<Run>,
}

/// The check for a single step. Dropping it terminates the command.
#[derive(Debug)]
struct Run {
    step: u32,
    /// Label used in messages, such as "the check at 5%".
    name: String,
    task: AbortOnDropHandle<Outcome>,
    result: Option<Outcome>,
}

/// Whether a rollout's state is still up to date after [`CheckRunner::advance`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Freshness {
    Current,
    /// A check result was sent to the registry, which may have changed the rollout.
    Stale,
}

/// The outcome of sending a check result to the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Delivery {
    /// The registry accepted the result, or the rollout has ended and no longer needs it.
    Done,
    NeedsRetry,
}

// === impl CheckArgs ===

impl CheckArgs {
    pub(super) fn is_set(&self) -> bool {
        self.check.is_some()
    }

    /// Returns a runner if `--check` was given. Results are attributed to `actor` in the history.
    pub(super) fn runner(&self, actor: &str) -> Option<CheckRunner> {
        Some(CheckRunner {
            command: self.check.clone()?,
            actor: actor.to_owned(),
            run: None,
        })
    }
}

// === impl CheckRunner ===

impl CheckRunner {
    pub(super) fn is_running(&self) -> bool {
        self.run.is_some()
    }

    /// Starts a check, cancels it or reports its result, depending on the rollout's latest state.
    /// Never waits for the `--check` command to exit.
    pub(super) async fn advance(
        &mut self,
        admin: &AdminClient,
        rollout: &Rollout,
        progress: &mut Progress,
    ) -> Result<Freshness, CliError> {
        if !rollout.plan().pause_for_checks {
            return Err(no_checks_error(rollout));
        }

        let awaited = awaited_step(rollout);
        let Some(run) = &mut self.run else {
            if let Some(step) = awaited {
                let run = Run::start(&self.command, rollout, step, progress)?;
                self.run = Some(run);
            }
            return Ok(Freshness::Current);
        };

        if run.result.is_none() && run.task.is_finished() {
            run.result = Some((&mut run.task).await.map_err(std::io::Error::from)?);
        }

        // Normally, a result is only reported if the rollout is still paused for this check.
        // Failures are the exception: they must roll back the release even if an operator has since
        // resumed the rollout.
        let is_awaited = awaited == Some(run.step);
        let must_report = |result: &&Outcome| {
            is_awaited || (matches!(result, Outcome::Failed(_)) && !rollout.has_ended())
        };
        let Some(result) = run.result.as_ref().filter(must_report) else {
            if !is_awaited {
                self.run = None;
            }
            return Ok(Freshness::Current);
        };

        let delivery = run
            .report(result, &self.actor, admin, rollout, progress)
            .await?;
        if delivery == Delivery::Done {
            self.run = None;
        }
        Ok(Freshness::Stale)
    }
}

fn no_checks_error(rollout: &Rollout) -> CliError {
    let message = format!(
        "rollout {} was started without --check and does not pause for checks; nothing was changed",
        rollout.id
    );
    let release = release(rollout);
    let releases = releases(rollout);
    CliError::new(ErrorReason::Rejected, message)
        .hint(format!(
            "to wait without checks: trimtab rollout wait {release}"
        ))
        .hint(format!("to roll back: trimtab rollback {releases}"))
}

// === impl Run ===

impl Run {
    fn start(
        command: &str,
        rollout: &Rollout,
        step: u32,
        progress: &mut Progress,
    ) -> Result<Self, CliError> {
        let share = share(rollout)
            .map(|share| share.to_string())
            .unwrap_or_default();
        let name = format!("the check at {share}");
        progress.log_line(&format!("running {name}"))?;

        let task = AbortOnDropHandle::new(tokio::spawn(shell::run(
            command.to_owned(),
            rollout.clone(),
        )));
        Ok(Self {
            step,
            name,
            task,
            result: None,
        })
    }

    /// Resumes, pauses or aborts the rollout based on `result`.
    async fn report(
        &self,
        result: &Outcome,
        actor: &str,
        admin: &AdminClient,
        rollout: &Rollout,
        progress: &mut Progress,
    ) -> Result<Delivery, CliError> {
        let (action, checked_step, description) = match result {
            Outcome::Passed => (RolloutAction::Resume, Some(self.step), "passed".to_owned()),
            Outcome::Failed(status) => {
                (RolloutAction::Abort, None, format!("failed with {status}"))
            }
            Outcome::Unknown(reason) => (RolloutAction::Pause, Some(self.step), reason.clone()),
        };
        let reason = format!("{} {description}", self.name);
        progress.log_line(&reason)?;

        let mut request = RolloutUpdate::new(service(rollout), action);
        request.expected_id = Some(rollout.id);
        request.checked_step = checked_step;
        let mut options = ChangeOptions::default();
        options.actor = actor.to_owned();
        options.reason = reason;

        let rejection = match admin.update_rollout(&request, &options).await {
            Ok(_) => return Ok(Delivery::Done),
            // The control has no ready instances, so an operator has to decide what to do.
            Err(error @ Error::NotReady(_)) => error,
            Err(Error::Conflict(_)) => return Ok(Delivery::NeedsRetry),
            Err(error) if error.is_transient() => return Ok(Delivery::NeedsRetry),
            Err(error) => error,
        };

        // The registry rejected the update. That isn't an error if the rollout has ended in the
        // meantime.
        let current = admin.rollout(&RolloutKey::Id(rollout.id)).await;
        if current.is_ok_and(|response| response.rollout().has_ended()) {
            return Ok(Delivery::Done);
        }
        let hint = format!("{}, but the rollout is unchanged", options.reason);
        Err(CliError::from(rejection).hint(hint))
    }
}
