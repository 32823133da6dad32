//! `trimtab rollout`: ships a release in steps, and takes it back if its calls fail.

use clap::{Args, Subcommand};
use trimtab_proto::v1::RolloutAction;

use crate::context::Context;
use crate::error::CliError;

pub(crate) mod bake;
mod check;
mod confirmation;
mod plan_file;
mod progress;
mod screen;
mod start;
mod status;
mod update;
mod wait;

pub(crate) const EXAMPLES: &str = "\
The registry gives the new group, the canary, more calls step by step. It compares the canary with
the old groups, the control, by what callers report. It rolls back a canary that fails more calls
or restarts, and holds one that is slower or has too few calls. It steps back while the whole
service is worse than before, also in the hour after it has shipped. It does not depend on this
command.

A rollout of several services moves as one. Name any of its services to show or steer it.
Name the group too, so that a late command cannot steer the rollout of another release.

Examples:
  trimtab rollout start catalog v42           exit code 0: shipped, 5: rolled back, 6: held
  trimtab rollout status                      live and recent rollouts
  trimtab rollout status catalog --watch
  trimtab rollout promote catalog v42         make the next step now
  trimtab rollout abort catalog v42           go back now";

#[derive(Debug, Args)]
pub(crate) struct RolloutArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start to ship a release, of one service or of several at once
    #[command(after_help = start::EXAMPLES)]
    Start(Box<start::StartArgs>),
    /// Show a rollout and its evidence, or list rollouts
    Status(status::StatusArgs),
    /// Wait until a rollout is shipped, rolled back, held or paused
    #[command(after_help = wait::EXAMPLES)]
    Wait(wait::WaitArgs),
    /// Stay at the current step. Failures still roll the release back
    Pause(update::UpdateArgs),
    /// End a pause. The step must still pass the analysis
    Resume(update::UpdateArgs),
    /// Make the next step now, whatever the analysis says
    Promote {
        /// Give the canary all calls now
        #[arg(long)]
        all: bool,

        #[command(flatten)]
        args: update::TrafficUpdateArgs,
    },
    /// Roll the release back now, also if it is shipped: then GROUP is required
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
