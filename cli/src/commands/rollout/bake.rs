//! `trimtab bake`: a rollout that starts at a release's current share and never goes above it.

use std::time::Duration;

use clap::Args;
use trimtab_admin::args::SignalArgs;
use trimtab_proto::duration::to_wire;
use trimtab_proto::v1::{GroupRef, RolloutPlan, StartRolloutRequest, StartRolloutResponse};

use super::{screen, wait};
use crate::args::{RecordArgs, positive_duration};
use crate::change;
use crate::context::Context;
use crate::error::CliError;

pub(crate) const EXAMPLES: &str = "\
Run this after `trimtab canary` or `trimtab switch`. A bake analyzes the release like a rollout
does, but never goes above its current share. Until the bake passes, the release gets no more
traffic without --force, and the old release can't be torn down.

The bake runs in the registry, so it continues if this command is interrupted, and repeating the
command joins it. For details, see docs/reference/deploys.md.

Exit codes:
  0  passed, or not analyzed (a first deploy, an outage, or --if-no-data continue)
  5  rolled back, or taken over by another change
  6  held, paused or interrupted; the analysis continues

Examples:
  trimtab bake catalog v42 --for 5m
  trimtab bake catalog v42 --for 30m --threshold latency=1.5x";

#[derive(Debug, Args)]
pub(crate) struct BakeArgs {
    /// Service name
    service: String,

    /// Release to analyze. It must be the latest deploy
    group: String,

    /// Minimum bake duration [default: 10m]
    #[arg(long = "for", value_name = "DURATION", value_parser = bake_time)]
    time: Option<Duration>,

    /// Never change the weights: hold the bake and show the verdict instead
    #[arg(long)]
    report_only: bool,

    /// Start over at the current share with these options, instead of joining an earlier bake
    #[arg(long)]
    restart: bool,

    #[command(flatten)]
    signals: SignalArgs,

    #[command(flatten)]
    record: RecordArgs,
}

pub(crate) async fn run(args: &BakeArgs, context: &Context) -> Result<(), CliError> {
    let start = StartRolloutRequest {
        canaries: vec![GroupRef {
            service: args.service.clone(),
            group: args.group.clone(),
        }],
        plan: Some(RolloutPlan {
            is_bake: true,
            bake: args.time.map(to_wire),
            report_only: args.report_only,
            ..args.signals.plan()
        }),
        restart: args.restart,
        options: None,
    };

    loop {
        let response = context
            .admin
            .start_rollout(&start, &args.record.options())
            .await?;
        announce(&response, context);
        if response.dry_run {
            return print_dry_run(&response, context);
        }
        if !response.needs_own_bake {
            return wait::follow(context, response.rollout(), None).await;
        }

        wait::follow_earlier_bake(context, response.rollout()).await?;
    }
}

fn bake_time(text: &str) -> Result<Duration, String> {
    let time = positive_duration(text).map_err(|error| error.to_string())?;
    let plan = trimtab_registry::rollout::Plan {
        bake_seconds: time.as_secs().try_into().unwrap_or(u32::MAX),
        ..Default::default()
    };
    plan.check().map_err(|invalid| invalid.rule.to_string())?;
    Ok(time)
}

fn announce(response: &StartRolloutResponse, context: &Context) {
    let output = context.output;
    let id = response.rollout().id;
    if response.needs_own_bake {
        output.log_progress(&format!(
            "waiting for bake {id}, which has different options, before starting this one"
        ));
    } else if response.joined && response.rollout().has_ended() {
        output.log_progress(&format!(
            "this deploy was already baked; showing the result of bake {id}"
        ));
    } else if response.joined {
        output.log_progress(&format!("joined bake {id}"));
    }

    if !response.forecast.is_empty() {
        output.log_progress(&response.forecast);
    }
    for warning in &response.warnings {
        output.warn(warning);
    }
}

fn print_dry_run(response: &StartRolloutResponse, context: &Context) -> Result<(), CliError> {
    context.output.result(response, |_| {
        screen::render_change(response.rollout(), response.dry_run)
    })?;
    context.output.note(change::DRY_RUN);
    Ok(())
}
