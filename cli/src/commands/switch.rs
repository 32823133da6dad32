//! `trimtab switch`: sends all calls to one group, for one service or for several services at once.

use clap::Args;
use trimtab_admin::change::{ServiceShift, ShiftTarget};

use crate::args::{ChangeArgs, service_groups};
use crate::change;
use crate::context::Context;
use crate::error::CliError;

pub(crate) const EXAMPLES: &str = "\
The instances of the other groups keep running. `trimtab rollback` gives them their calls back at
once. Several services switch at one revision, all or none.

Refused without --force if the group clearly fails more calls than the groups it replaces, or is
clearly slower. For an hour afterwards, an alarm compares the service with the time before.

A release whose latest bake is running or didn't pass needs --force too. A switch to a standby group
counts as a return to the old release, so deploy a new build under a reused name with `canary` first.

During a rollout, a switch to its canary is refused: use `trimtab rollout promote --all`. A switch
to any other group is made, and ends the rollout.

Examples:
  trimtab switch catalog v42
  trimtab switch catalog v42 --timeout 10s --reason 'release 42'
  trimtab switch catalog v42 --min-ready 80
  trimtab switch catalog=v42 cart=v17";

#[derive(Debug, Args)]
pub(crate) struct SwitchArgs {
    /// SERVICE GROUP, or SERVICE=GROUP for each of several services
    #[arg(required = true, value_name = "SERVICE GROUP | SERVICE=GROUP ...")]
    targets: Vec<String>,

    /// How many ready instances the group must have [default: the capacity of the instances that
    /// get the calls now]
    #[arg(long, value_name = "N")]
    min_ready: Option<u32>,

    /// Give calls to a group that was rolled back. --force does not
    #[arg(long)]
    retry: bool,

    #[command(flatten)]
    change: ChangeArgs,
}

pub(crate) async fn run(args: &SwitchArgs, context: &Context) -> Result<(), CliError> {
    let targets = service_groups(&args.targets)?;
    let services: Vec<&str> = targets.iter().map(|(service, _)| *service).collect();
    let expected = args.change.expected_revisions(&services)?;

    let shifts: Vec<ServiceShift> = targets
        .iter()
        .zip(expected)
        .map(|((service, group), expected_route_revision)| ServiceShift {
            expected_route_revision,
            min_ready: args.min_ready,
            ..ServiceShift::new(*service, ShiftTarget::SwitchTo((*group).to_owned()))
        })
        .collect();
    change::shift(context, &args.change, args.retry, &shifts).await
}
