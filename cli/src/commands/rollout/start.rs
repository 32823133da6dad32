//! `trimtab rollout start`: starts a rollout, or joins the one of the same canaries.

use std::time::Duration;

use clap::{Args, ValueEnum};
use trimtab_admin::change::ChangeOptions;
use trimtab_admin::rollout::{Plan, RolloutKey, Start};
use trimtab_proto::v1::{self as wire, GroupRef};

use super::check::CheckArgs;
use super::{confirmation, screen, wait};
use crate::args::{RecordArgs, RequestIdArgs, WaitingArgs, positive_duration, service_groups};
use crate::change;
use crate::context::Context;
use crate::error::CliError;
use crate::output::percent::Percent;
use crate::output::rollout::{has_ended, release};

pub(super) const EXAMPLES: &str = "\
The bake is the last step of at most 50%. It ends only with proof that the canary fails no more
calls than tolerated, and is not too slow. After the last step the canary gets all calls.

If the same canaries have a rollout already, the command joins it, and that rollout keeps its plan.
So a job can be repeated. `trimtab rollout wait --help` describes the wait and its exit codes.

Examples:
  trimtab rollout start catalog v42
  trimtab rollout start catalog=v42 cart=v17 --reason 'release 42' --wait --timeout 45m
  trimtab rollout start catalog v42 --steps 10%,50% --bake 5m --pause-at 10%
  trimtab rollout start catalog v42 --check ./smoke-test
  trimtab rollout start catalog v43 --replace      roll back the rollout of v42, and try v43";

const WAIT_HELP: &str = "Return when the rollout is shipped, rolled back, held or paused \
                         [default: when stderr is a terminal]";

#[derive(Debug, Args)]
#[command(
    mut_arg("wait", |wait| wait.help(WAIT_HELP)),
    mut_arg("no_wait", |no_wait| no_wait.conflicts_with("check"))
)]
pub(super) struct StartArgs {
    /// SERVICE GROUP, or SERVICE=GROUP for each of several services
    #[arg(required = true, value_name = "SERVICE GROUP | SERVICE=GROUP ...")]
    targets: Vec<String>,

    /// Roll back a live rollout of these services with other groups or other flags, in the same
    /// change
    #[arg(long)]
    replace: bool,

    /// Give calls to a group that was rolled back
    #[arg(long)]
    retry: bool,

    #[command(flatten)]
    check: CheckArgs,

    #[command(flatten)]
    plan: PlanArgs,

    #[command(flatten)]
    record: RecordArgs,

    #[command(flatten)]
    waiting: WaitingArgs,

    #[command(flatten)]
    request_id: RequestIdArgs,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Plan")]
struct PlanArgs {
    /// The shares of the canary, rising and below 100% [default: 1%,5%,25%,50%,90%]
    #[arg(long, value_name = "SHARE,...", value_delimiter = ',')]
    steps: Vec<Percent>,

    /// Minimum time of each step before the bake. Later steps take twice as long [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    step_time: Option<Duration>,

    /// Minimum time of the bake [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    bake: Option<Duration>,

    /// Pause when these steps have passed, until `trimtab rollout resume`
    #[arg(long, value_name = "SHARE,...", value_delimiter = ',')]
    pause_at: Vec<Percent>,

    /// How much slower than the control the canary may be in the bake [default: 20%]
    #[arg(long, value_name = "PERCENT", value_parser = slowdown)]
    max_slowdown: Option<u32>,

    /// What happens if a step does not pass in time, for example because the canary is too slow
    #[arg(long, value_enum, value_name = "ACTION", default_value_t = IfHeld::Hold)]
    if_held: IfHeld,

    /// What happens if callers report too few calls. With `continue`, steps pass by time
    #[arg(long, value_enum, value_name = "ACTION", default_value_t = IfNoData::Hold)]
    if_no_data: IfNoData,

    /// Never roll back or step back automatically: hold the rollout, and show the verdict
    #[arg(long)]
    report_only: bool,

    /// Checks that do not count, such as latency or statuses. `trimtab rollout status` lists them
    #[arg(long, value_name = "CHECK,...", value_delimiter = ',')]
    ignore: Vec<String>,

    /// A counter in the instances' metrics that must not rise, such as
    /// 'orders_total{result="declined"}'. Can be given several times
    #[arg(long = "counter", value_name = "SELECTOR")]
    counters: Vec<String>,

    /// The service also gets calls that ignore the weights. They raise no alarm, and refuse no
    /// teardown
    #[arg(long)]
    allow_bypass: bool,

    /// Time limit of --check for one step. After it, the rollout is paused [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, requires = "check")]
    check_timeout: Option<Duration>,

    /// Tear down the old groups this long after the release is shipped, once they are idle and the
    /// service has no alarm [default: they stay]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, overrides_with = "teardown_after")]
    teardown_after: Option<Duration>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum IfHeld {
    Hold,
    Rollback,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum IfNoData {
    Hold,
    Continue,
}

pub(super) async fn run(args: &StartArgs, context: &Context) -> Result<(), CliError> {
    let output = context.output;
    let options = ChangeOptions {
        retry: args.retry,
        ..args.request_id.apply(args.record.options())
    };
    let started = context.admin.start_rollout(&args.start()?, &options).await;
    let started = started.map_err(|cause| change::error(cause, &options))?;
    let rollout = started.rollout();
    if started.joined {
        let id = rollout.id;
        output.note(&format!("joined rollout {id}, which keeps its plan"));
    }
    let waits = args.waiting.waits(output.is_attended()) || args.check.is_set();
    if waits && !started.dry_run {
        for warning in &started.warnings {
            output.warn(warning);
        }
        let check = args.check.runner(&options.actor);
        return wait::for_answer(context, RolloutKey::Id(rollout.id), None, check).await;
    }
    output.result(&started, |_| {
        screen::of_change(rollout, started.dry_run, context.uses_tls)
    })?;
    output.warnings(&started.warnings);
    if started.dry_run {
        output.note(change::DRY_RUN);
    } else if !has_ended(rollout) {
        let release = release(rollout);
        output.note(&format!(
            "to wait for its end: trimtab rollout wait {release}"
        ));
    }
    // A repeated request gets the rollout as it is now.
    confirmation::check_not_undone(rollout)
}

impl StartArgs {
    fn start(&self) -> Result<Start, CliError> {
        let canaries = service_groups(&self.targets)?.into_iter();
        let canaries = canaries.map(|(service, group)| GroupRef {
            service: service.to_owned(),
            group: group.to_owned(),
        });
        Ok(Start {
            canaries: canaries.collect(),
            plan: self.plan.plan(self.check.is_set()),
            replace: self.replace,
        })
    }
}

impl PlanArgs {
    fn plan(&self, pause_for_checks: bool) -> Plan {
        let basis_points = |share: &Percent| share.basis_points();
        Plan {
            steps_basis_points: self.steps.iter().map(basis_points).collect(),
            step_time: self.step_time,
            bake: self.bake,
            pause_at_basis_points: self.pause_at.iter().map(basis_points).collect(),
            pause_for_checks,
            max_slowdown_percent: self.max_slowdown,
            if_held: match self.if_held {
                IfHeld::Hold => wire::IfHeld::Hold,
                IfHeld::Rollback => wire::IfHeld::Rollback,
            },
            if_no_data: match self.if_no_data {
                IfNoData::Hold => wire::IfNoData::Hold,
                IfNoData::Continue => wire::IfNoData::Continue,
            },
            report_only: self.report_only,
            counters: self.counters.clone(),
            allow_bypass: self.allow_bypass,
            ignore: self.ignore.clone(),
            check_timeout: self.check_timeout,
            teardown_after: self.teardown_after,
        }
    }
}

/// The percent sign is required, because "2" can also mean twice as slow.
fn slowdown(text: &str) -> Result<u32, String> {
    let percent = text
        .strip_suffix('%')
        .and_then(|number| number.parse().ok());
    percent.ok_or_else(|| "write whole percent, for example 20%, or 100% for twice as slow".into())
}
