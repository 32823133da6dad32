//! `trimtab switch`: atomically sends all traffic to one group, for one or more services.

use clap::Args;
use trimtab_admin::change::{ServiceShift, ShiftTarget};

use crate::args::{ChangeArgs, EXPECT_REVISIONS_HELP, service_groups};
use crate::change;
use crate::context::Context;
use crate::error::CliError;

pub(crate) const EXAMPLES: &str = "\
The other groups keep running, so `trimtab rollback` can restore their traffic immediately. If you
specify several services, they are switched atomically.

The switch requires --force if the group is clearly worse than the groups it replaces, or didn't
pass its latest bake. To finish a rollout early, use `trimtab rollout promote --all` instead.

If a standby release holds a new build, add --redeploy, or `rollback` won't undo the switch. For
details, see docs/reference/deploys.md.

Examples:
  trimtab switch catalog v42
  trimtab switch catalog v42 --timeout 10s --reason 'release 42'
  trimtab switch catalog v42 --min-ready 80
  trimtab switch catalog=v42 cart=v17";

#[derive(Debug, Args)]
#[command(mut_arg("expect_revision", |arg| arg.help(EXPECT_REVISIONS_HELP)))]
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
        .map(|((service, group), expected_route_revision)| {
            let mut shift = ServiceShift::new(*service, ShiftTarget::SwitchTo((*group).to_owned()));
            shift.expected_route_revision = expected_route_revision;
            shift.min_ready = args.min_ready;
            shift
        })
        .collect();
    change::shift(context, &args.change, args.redeploy, &shifts).await
}
