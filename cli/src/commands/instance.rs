//! `trimtab instance`: drains or undrains an instance.

use std::time::Duration;

use clap::{Args, Subcommand};
use trimtab_admin::change::{Adjustment, ChangeOptions, InstanceAdjustment};
use trimtab_proto::v1::AdjustInstanceResponse;

use crate::args::{ChangeArgs, positive_duration};
use crate::change;
use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::instance::status_cell;
use crate::output::table::Table;
use crate::replaced;

pub(crate) const EXAMPLES: &str = "\
Use these commands to upgrade machines one at a time when two releases can't run side by side.

An instance stays drained until you run `undrain` or the --for duration elapses. Drains are tied to
the instance ID, so they survive a restart unless the instance registers in a different group.
`trimtab status` lists drained instances.

Draining a service's last ready instance requires --force, because all requests will fail.

Examples:
  trimtab instance drain catalog web-12           stop sending it new requests
  trimtab instance drain catalog 10.0.0.7:8080 --for 2h --reason maintenance
  trimtab instance undrain catalog web-12";

#[derive(Debug, Args)]
pub(crate) struct InstanceArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Stop sending new requests to an instance, regardless of its reported status
    Drain {
        /// Undrain automatically after this long [default: stay drained until `undrain`]
        #[arg(long = "for", value_name = "DURATION", value_parser = positive_duration)]
        limit: Option<Duration>,

        #[command(flatten)]
        instance: Instance,
    },
    /// Resume sending requests to a drained instance
    #[command(mut_arg("force", |arg| arg.hide(true)))]
    Undrain(Instance),
}

#[derive(Debug, Args)]
struct Instance {
    /// Service name
    service: String,

    /// Instance ID, as listed by `trimtab resolve SERVICE`
    id: String,

    #[command(flatten)]
    change: ChangeArgs,
}

pub(crate) async fn run(args: &InstanceArgs, context: &Context) -> Result<(), CliError> {
    let (instance, adjustment) = match &args.command {
        Command::Drain { instance, limit } => (instance, Adjustment::Drain(*limit)),
        Command::Undrain(instance) => (instance, Adjustment::Undrain),
    };
    let args = &instance.change;
    let mut request =
        InstanceAdjustment::new(instance.service.clone(), instance.id.clone(), adjustment);
    request.expected_route_revision = args.expected_revision(&instance.service)?;

    let send =
        async |options: &ChangeOptions| context.admin.adjust_instance(&request, options).await;
    let submitted = change::submit(context, args, send, render_table).await?;

    let services = std::slice::from_ref(&request.service);
    let check = async || check_in_effect(context, &request).await;
    submitted.confirm(context, args, services, check).await
}

/// Returns an error if a later adjustment has overwritten `submitted`.
async fn check_in_effect(
    context: &Context,
    submitted: &InstanceAdjustment,
) -> Result<(), CliError> {
    let admin = context.admin.clone().with_timeout(replaced::CHECK_TIMEOUT);
    let id = &submitted.instance_id;
    let status = admin.describe(&submitted.service).await;
    let instances = status.map(|status| status.instances).unwrap_or_default();
    // If the registry is unreachable or the instance isn't registered, the adjustment can't be
    // checked. Assume that it's still in effect.
    let Some(current) = instances.iter().find(|detail| detail.instance().id == *id) else {
        return Ok(());
    };

    let is_drain = matches!(submitted.adjustment, Adjustment::Drain(_));
    if current.drained_by_operator == is_drain {
        return Ok(());
    }

    let status = current.instance().status();
    let message =
        format!("the change was applied but has since been replaced: instance {id} is {status}");
    Err(CliError::new(ErrorReason::Replaced, message))
}

fn render_table(outcome: &AdjustInstanceResponse) -> String {
    let Some(instance) = &outcome.instance else {
        return "the instance is not currently registered\n".to_owned();
    };
    let mut table = Table::new(&["INSTANCE", "GROUP", "ADDRESS", ">CAPACITY", "STATUS"]);
    table.row([
        instance.id.clone().into(),
        instance.group.clone().into(),
        instance.address.clone().into(),
        instance.capacity.to_string().into(),
        status_cell(instance.status()),
    ]);
    table.render()
}
