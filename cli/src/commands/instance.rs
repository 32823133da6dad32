//! `trimtab instance`: drains an instance, or sets its capacity.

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
Use these commands if two releases cannot run side by side, and you upgrade one machine after
another. An instance stays drained until `undrain`, or for the time of --for. A drain belongs to the
id of the instance, also after a restart. It ends if that id registers in another group. `trimtab
status` lists drained instances. A changed capacity ends when the instance deregisters or its lease
ends.

To drain the last ready instance of a service, add --force: all calls then fail.

Examples:
  trimtab instance drain catalog web-12           no new calls to it
  trimtab instance drain catalog 10.0.0.7:8080 --for 2h --reason maintenance
  trimtab instance undrain catalog web-12
  trimtab instance capacity catalog web-12 50     half the calls of an instance with 100
  trimtab instance capacity catalog web-12 0      the capacity that it registered with";

#[derive(Debug, Args)]
pub(crate) struct InstanceArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Send an instance no new calls, whatever status it reports
    Drain {
        #[command(flatten)]
        instance: Instance,

        /// End the drain after this time [default: only `undrain` ends it]
        #[arg(long = "for", value_name = "DURATION", value_parser = positive_duration)]
        limit: Option<Duration>,
    },
    /// End the drain of an instance
    Undrain(Instance),
    /// Change the capacity of an instance
    Capacity {
        #[command(flatten)]
        instance: Instance,

        /// Relative weight within its group, 1 to 10,000. 0: the capacity that it registered with
        capacity: u32,
    },
}

#[derive(Debug, Args)]
struct Instance {
    /// The service
    service: String,

    /// The instance's id, as `trimtab resolve SERVICE` lists it
    id: String,

    #[command(flatten)]
    change: ChangeArgs,
}

pub(crate) async fn run(args: &InstanceArgs, context: &Context) -> Result<(), CliError> {
    let (instance, adjustment) = match &args.command {
        Command::Drain { instance, limit } => (instance, Adjustment::Drain(*limit)),
        Command::Undrain(instance) => (instance, Adjustment::Undrain),
        Command::Capacity { instance, capacity } => (instance, Adjustment::Capacity(*capacity)),
    };
    let args = &instance.change;
    let request = InstanceAdjustment {
        service: instance.service.clone(),
        instance_id: instance.id.clone(),
        adjustment,
        expected_route_revision: args.expected_revision(&instance.service)?,
    };

    let send =
        async |options: &ChangeOptions| context.admin.adjust_instance(&request, options).await;
    let submitted = change::submit(context, args, send, table).await?;

    let services = std::slice::from_ref(&request.service);
    let check = async || check_in_effect(context, &request).await;
    submitted.confirm(context, args, services, check).await
}

/// Fails if another adjustment of the instance has replaced this adjustment.
async fn check_in_effect(
    context: &Context,
    submitted: &InstanceAdjustment,
) -> Result<(), CliError> {
    let admin = context.admin.clone().with_timeout(replaced::CHECK_TIMEOUT);
    let id = &submitted.instance_id;
    let status = admin.describe(&submitted.service).await;
    let instances = status.map(|status| status.instances).unwrap_or_default();
    // If the registry does not answer or the instance is not registered, nothing shows that the
    // adjustment was replaced. So the check passes.
    let Some(current) = instances.iter().find(|detail| detail.instance().id == *id) else {
        return Ok(());
    };

    let is_in_effect = match submitted.adjustment {
        Adjustment::Drain(_) => current.drained_by_operator,
        Adjustment::Undrain => !current.drained_by_operator,
        Adjustment::Capacity(capacity) => current.capacity_override == capacity,
    };
    if is_in_effect {
        return Ok(());
    }

    let status = current.instance().status();
    let capacity = current.instance().capacity;
    let message = format!(
        "the change was made, and another one replaced it since: instance {id} is {status}, with capacity {capacity}"
    );
    Err(CliError::new(ErrorReason::Replaced, message))
}

fn table(outcome: &AdjustInstanceResponse) -> String {
    let Some(instance) = &outcome.instance else {
        return "the instance is not registered now\n".to_owned();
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
