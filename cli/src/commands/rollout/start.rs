//! `trimtab rollout start`: starts a rollout, or joins an existing one for the same canaries.

use std::time::Duration;

use clap::Args;
use trimtab_admin::args::PlanArgs;
use trimtab_proto::duration::to_wire;
use trimtab_proto::v1::{GroupRef, Rollout, RolloutPlan, StartRolloutRequest};

use super::check::CheckArgs;
use super::{confirmation, screen, wait};
use crate::args::{RecordArgs, RequestIdArgs, WaitingArgs, positive_duration, service_groups};
use crate::change;
use crate::context::Context;
use crate::error::CliError;
use crate::output::rollout::release;

pub(super) const EXAMPLES: &str = "\
Shifts traffic to GROUP in steps, and holds or rolls back if it's worse than the old release. The
last step at or below 50% is the bake. Any other unfinished canary is rolled back first.

The command waits for the outcome, and exits with code 0 if the rollout completes, 5 if it's rolled
back, or 6 if it's held or paused. It's safe to retry: if the release already has a rollout, the
command joins it and leaves its plan unchanged.

Examples:
  trimtab rollout start catalog v42
  trimtab rollout start catalog=v42 cart=v17 --reason 'release 42' --timeout 45m
  trimtab rollout start catalog v42 --no-wait
  trimtab rollout start catalog v42 --steps 10%,50% --bake 5m --pause-at 10%
  trimtab rollout start catalog v42 --threshold latency=1.5x --ignore 'success-rate:GET /old'
  trimtab rollout start catalog v42 --check ./smoke-test";

const WAIT_HELP: &str =
    "Wait until the rollout is completed, rolled back, held or paused. This is the default";

#[derive(Debug, Args)]
#[command(
    mut_arg("wait", |wait| wait.help(WAIT_HELP)),
    mut_arg("no_wait", |no_wait| no_wait.conflicts_with("check"))
)]
pub(super) struct StartArgs {
    /// A service and group, or one SERVICE=GROUP pair per service
    #[arg(required = true, value_name = "SERVICE GROUP | SERVICE=GROUP ...")]
    targets: Vec<String>,

    /// If this release has a live rollout with other flags, roll it back and start again
    #[arg(long)]
    restart: bool,

    /// Deploy a standby, withdrawn or rolled-back release again
    #[arg(long)]
    redeploy: bool,

    #[command(flatten)]
    check: CheckArgs,

    #[command(flatten)]
    plan: PlanArgs,

    /// Per-step timeout for --check. The rollout pauses if it expires [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, requires = "check", help_heading = "Plan")]
    check_timeout: Option<Duration>,

    #[command(flatten)]
    record: RecordArgs,

    #[command(flatten)]
    waiting: WaitingArgs,

    #[command(flatten)]
    request_id: RequestIdArgs,
}

pub(super) async fn run(args: &StartArgs, context: &Context) -> Result<(), CliError> {
    let output = context.output;
    let mut options = args.request_id.apply(args.record.options());
    options.redeploy = args.redeploy;
    let response = context
        .admin
        .start_rollout(&args.to_request()?, &options)
        .await
        .map_err(|cause| change::to_cli_error(cause, &options))?;
    let rollout = response.rollout();

    if response.joined {
        output.log_progress(&joined_note(rollout));
    } else {
        for target in &rollout.targets {
            for warning in crate::commands::check::warnings(context, &target.service).await {
                output.warn(&warning);
            }
        }
    }

    if args.waiting.should_wait() && !response.dry_run {
        for warning in &response.warnings {
            output.warn(warning);
        }
        return wait::follow(context, rollout, args.check.runner(&options.actor)).await;
    }

    output.result(&response, |_| {
        screen::render_change(rollout, response.dry_run)
    })?;
    output.warnings(&response.warnings);
    if response.dry_run {
        output.note(change::DRY_RUN);
    } else if !rollout.has_ended() {
        let release = release(rollout);
        output.note(&format!(
            "to wait for the outcome: trimtab rollout wait {release}"
        ));
    }

    // Fail if the rollout has already been undone. If the request was a retry, the response
    // contains the rollout's current state, which may reflect a rollback since the first attempt.
    confirmation::check_not_undone(rollout)
}

fn joined_note(rollout: &Rollout) -> String {
    let advice = if rollout.has_ended() {
        ""
    } else {
        ". To restart it with different flags, add --restart"
    };
    format!(
        "joined rollout {}, which keeps its original plan{advice}",
        rollout.id
    )
}

impl StartArgs {
    fn to_request(&self) -> Result<StartRolloutRequest, CliError> {
        let canaries = service_groups(&self.targets)?
            .into_iter()
            .map(|(service, group)| GroupRef {
                service: service.to_owned(),
                group: group.to_owned(),
            })
            .collect();
        Ok(StartRolloutRequest {
            canaries,
            plan: Some(RolloutPlan {
                pause_for_checks: self.check.is_set(),
                check_timeout: self.check_timeout.map(to_wire),
                ..self.plan.plan()
            }),
            restart: self.restart,
            options: None,
        })
    }
}
