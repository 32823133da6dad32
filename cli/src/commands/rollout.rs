//! `trimtab rollout`: starts, follows and controls rollouts.
//!
//! Rollouts run on the registry's leader, so interrupting a command never stops one. [`start`] and
//! [`update`] submit changes, [`wait`] polls for the outcome and maps it to an exit code, and
//! [`verdict`] renders it. Only `--check` commands run locally (see [`check`]).

use clap::{Args, Subcommand};
use trimtab_proto::v1::RolloutAction;

use crate::context::Context;
use crate::error::CliError;
use crate::help;

pub(crate) mod bake;
mod check;
mod confirmation;
mod progress;
mod screen;
mod start;
mod status;
mod update;
mod verdict;
mod wait;

pub(crate) const EXAMPLES: &str = "\
A rollout shifts traffic to a new group (the canary) in steps, using callers' load reports to
compare it with the old groups (the control). The canary is rolled back if it has a higher error
rate or restarts, and held if it is slower or has too little traffic. If the whole service degrades,
the rollout steps back, even up to an hour after it completes. Rollouts run in the registry and
continue if this command exits.

A multi-service rollout advances as a unit, and you can refer to it by any of its services. Include
the group so that a delayed command can't affect a different release's rollout.

Examples:
  trimtab rollout start catalog v42           exit code 0: completed, 5: rolled back, 6: held
  trimtab rollout status                      list active and recent rollouts
  trimtab rollout status catalog --watch
  trimtab rollout promote catalog v42         advance to the next step now
  trimtab rollout abort catalog v42           roll back now";

#[derive(Debug, Args)]
pub(crate) struct RolloutArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a rollout of one or more services
    #[command(after_help = start::EXAMPLES, args = help::timeout(help::ROLLOUT_TIMEOUT))]
    Start(Box<start::StartArgs>),
    /// Show a rollout and its canary analysis, or list rollouts
    #[command(args = help::timeout(help::WATCH_TIMEOUT))]
    Status(status::StatusArgs),
    /// Wait until a rollout is completed, rolled back, held or paused
    #[command(after_help = wait::EXAMPLES, args = help::timeout(help::ROLLOUT_TIMEOUT))]
    Wait(wait::WaitArgs),
    /// Pause at the current step. A failing canary is still rolled back
    Pause(update::UpdateArgs),
    /// Resume a paused rollout. The current step must still pass canary analysis
    Resume(update::UpdateArgs),
    /// Advance to the next step now, regardless of canary analysis
    Promote {
        /// Skip the remaining steps and send all traffic to the canary
        #[arg(long)]
        all: bool,

        #[command(flatten)]
        args: update::TrafficUpdateArgs,
    },
    /// Roll back the release now. GROUP is required if the rollout has already completed
    Abort(update::TrafficUpdateArgs),
}

pub(crate) async fn run(args: &RolloutArgs, context: &Context) -> Result<(), CliError> {
    match &args.command {
        Command::Start(args) => start::run(args, context).await,
        Command::Status(args) => status::run(args, context).await,
        Command::Wait(args) => wait::run(args, context).await,
        Command::Pause(args) => update::set_state(args, RolloutAction::Pause, context).await,
        Command::Resume(args) => update::set_state(args, RolloutAction::Resume, context).await,
        Command::Promote { all: false, args } => {
            update::shift_traffic(args, RolloutAction::Promote, context).await
        }
        Command::Promote { all: true, args } => {
            update::shift_traffic(args, RolloutAction::PromoteAll, context).await
        }
        Command::Abort(args) => update::shift_traffic(args, RolloutAction::Abort, context).await,
    }
}
