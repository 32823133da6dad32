//! `trimtab bake`: judges a release at the share that it has. It is a rollout that never moves.

use std::time::Duration;

use clap::Args;
use trimtab_admin::args::SignalArgs;
use trimtab_admin::rollout::{Plan, Start};
use trimtab_proto::v1::GroupRef;

use super::plan_file::PlanFileArgs;
use super::{screen, wait};
use crate::args::{RecordArgs, positive_duration};
use crate::change;
use crate::context::Context;
use crate::error::CliError;

pub(crate) const EXAMPLES: &str = "\
This is the gate of a deploy script. It has the signals and the verdict of a rollout, but it never
moves calls, and refuses no other command. Up to 50%, the release is compared with the other groups.
Above that, the service is compared with its baseline from before the release had weight. The
registry keeps the calls of one hour for that.

It ends as soon as the release is found worse. A release that is only slow first gets some minutes
to warm up. If the evidence is too little at the end of --for, it goes on for up to 1.5 times that
time, but for no more than 15 further minutes. A repeated command with the same flags joins the
running bake.

Exit codes:
  0   passed
  14  another command has changed the weights, so there is no verdict
  19  the release is worse: roll it back
  20  there is too little evidence or no baseline, or the wait was ended
  21  the old release is the one that fails: do not roll back

Examples:
  trimtab bake catalog v42 --for 5m
  trimtab bake catalog v42 --for 30m --threshold latency=1.5x
  trimtab bake catalog v42 --plan plan.toml       the signals and the bake time of this file";

#[derive(Debug, Args)]
pub(crate) struct BakeArgs {
    /// The service
    service: String,

    /// The release to judge. It must have weight
    group: String,

    /// Minimum time of the bake [default: 10m]
    #[arg(long = "for", value_name = "DURATION", value_parser = positive_duration)]
    time: Option<Duration>,

    #[command(flatten)]
    file: PlanFileArgs,

    #[command(flatten)]
    signals: SignalArgs,

    #[command(flatten)]
    record: RecordArgs,
}

pub(crate) async fn run(args: &BakeArgs, context: &Context) -> Result<(), CliError> {
    let from_flags = Plan {
        bake: args.time,
        ..args.signals.plan()
    };
    let start = Start {
        canaries: vec![GroupRef {
            service: args.service.clone(),
            group: args.group.clone(),
        }],
        plan: from_flags.or(args.file.read()?).into_bake(),
        replace: false,
    };

    let output = context.output;
    let started = context
        .admin
        .start_rollout(&start, &args.record.options())
        .await?;
    let bake = started.rollout();
    for warning in &started.warnings {
        output.warn(warning);
    }

    if started.dry_run {
        output.result(&started, |_| {
            screen::change_text(bake, started.dry_run, context.uses_tls)
                + &screen::analysis::rules(&started.signals)
        })?;
        output.note(change::DRY_RUN);
        return Ok(());
    }

    if started.joined {
        output.note(&format!("joined bake {}", bake.id));
    }
    // A bake has no steps, so there is no `--check` command to run.
    let check_runner = None;
    wait::for_started(context, bake, check_runner).await
}
