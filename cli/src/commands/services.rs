//! `trimtab services`: lists the registered services.

use trimtab_proto::v1::ListServicesResponse;

use crate::context::Context;
use crate::error::CliError;
use crate::output::format::format_count;
use crate::output::table::Table;

pub(crate) const EXAMPLES: &str = "\
Examples:
  trimtab services
  trimtab services --output json | jq -r '.services[].service'";

pub(crate) async fn run(context: &Context) -> Result<(), CliError> {
    let list = context.admin.list_services().await?;
    context.output.result(&list, render_table)?;
    context.warn_if_stale(list.possibly_stale);
    Ok(())
}

fn render_table(list: &ListServicesResponse) -> String {
    let mut table = Table::new(&["SERVICE", ">GROUPS", ">INSTANCES", ">READY", ">REVISION"]);
    for service in &list.services {
        table.row([
            service.service.clone().into(),
            format_count(service.groups.into()).into(),
            format_count(service.instances.into()).into(),
            format_count(service.ready.into()).into(),
            service.revision.to_string().into(),
        ]);
    }
    table.render()
}
