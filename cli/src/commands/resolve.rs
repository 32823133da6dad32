//! `trimtab resolve`: shows a service's route and instances as callers see them.

use clap::Args;
use trimtab_proto::view::ServiceView;

use crate::context::Context;
use crate::error::CliError;
use crate::output::instance::status_cell;
use crate::output::route;
use crate::output::route::route_line;
use crate::output::rules;
use crate::output::table::Table;

pub(crate) const EXAMPLES: &str = "\
Examples:
  trimtab resolve catalog
  trimtab resolve v42.catalog                 a single release, regardless of its weight
  trimtab resolve catalog --linearizable      never return stale data
  trimtab resolve catalog --output json | jq -r '.instances[] | select(.status==\"ready\").address'";

#[derive(Debug, Args)]
pub(crate) struct ResolveArgs {
    /// Service name
    service: String,

    /// Include every change committed before this command started. Requires a quorum
    #[arg(long)]
    linearizable: bool,
}

pub(crate) async fn run(args: &ResolveArgs, context: &Context) -> Result<(), CliError> {
    let view = context
        .admin
        .resolve(&args.service, args.linearizable)
        .await?;
    context.output.result(&view, render_view)?;
    context.warn_if_stale(view.possibly_stale);
    Ok(())
}

fn render_view(view: &ServiceView) -> String {
    let mut columns = vec![
        "INSTANCE",
        "GROUP",
        "ADDRESS",
        "ZONE",
        ">CAPACITY",
        "STATUS",
    ];
    let has_tls = view
        .instances
        .iter()
        .any(|instance| !instance.tls_identity.is_empty());
    if has_tls {
        columns.push("TLS IDENTITY");
    }

    let mut table = Table::new(&columns);
    for instance in &view.instances {
        let mut row = vec![
            instance.id.clone().into(),
            instance.group.clone().into(),
            instance.address.clone().into(),
            instance.zone.clone().into(),
            instance.capacity.to_string().into(),
            status_cell(instance.status()),
        ];
        if has_tls {
            row.push(instance.tls_identity.clone().into());
        }
        table.row_from_vec(row);
    }

    let policy = route::non_default_policy(view.route());
    format!(
        "{}: {}, revision {}, route set by revision {}\n{}{}{}",
        view.service,
        route_line(view.route()),
        view.revision,
        view.route_revision,
        rules::lines(view.route()),
        policy.map_or(String::new(), |overrides| format!("policy: {overrides}\n")),
        table.render()
    )
}
