//! `trimtab switch`: atomically sends all traffic to one group, for one or more services.

use clap::Args;
use trimtab_admin::change::{ServiceShift, ShiftTarget};

use crate::args::{ChangeArgs, service_groups};
use crate::change;
use crate::context::Context;
use crate::error::CliError;

pub(crate) const EXAMPLES: &str = "\
The other groups keep running, so `trimtab rollback` can restore their traffic immediately. If you
specify several services, they are switched atomically.

The switch requires --force if the group has a clearly higher error rate or latency than the groups
it replaces. For the next hour, an alarm fires if the service performs worse than it did before.

A release whose latest bake is running or didn't pass also requires --force. Switching to a standby
release is a return, which `rollback` never undoes. If it holds a new build, add --redeploy.

During a rollout, switching to its canary is rejected; use `trimtab rollout promote --all` instead.
Switching to any other group ends the rollout.

Examples:
  trimtab switch catalog v42
  trimtab switch catalog v42 --timeout 10s --reason 'release 42'
  trimtab switch catalog v42 --min-ready 80
  trimtab switch catalog=v42 cart=v17";

#[derive(Debug, Args)]
pub(crate) struct SwitchArgs {
    /// A service and group, or one SERVICE=GROUP pair per service
    #[arg(required = true, value_name = "SERVICE GROUP | SERVICE=GROUP ...")]
    targets: Vec<String>,

    /// Minimum number of ready instances in the group [default: enough to match the capacity
    /// currently serving traffic]
    #[arg(long, value_name = "N")]
    min_ready: Option<u32>,

    /// Deploy a standby, withdrawn or rolled-back release again. Not implied by --force
    #[arg(long)]
    redeploy: bool,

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
    change::shift(context, &args.change, args.redeploy, &shifts).await
}
