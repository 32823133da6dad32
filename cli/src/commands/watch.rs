//! `trimtab watch`: streams changes to a service as callers see them.

use clap::Args;
use trimtab_admin::watch::WatchEvent;
use trimtab_proto::v1::InstanceStatus;
use trimtab_proto::view::ServiceView;

use crate::actor::default_actor;
use crate::context::{Context, STALE};
use crate::error::CliError;
use crate::output::route;
use crate::output::route::route_line;

pub(crate) const TIMEOUT_HELP: &str =
    "Exit if no replica responds for this long [default: keep retrying]";

pub(crate) const EXAMPLES: &str = "\
Prints the current state, then one line per change until Ctrl-C. The command fails over if its
replica goes down or loses its leader, and reports when no replica has a leader.

Examples:
  trimtab watch catalog
  trimtab watch catalog --output json | jq -c '{revision, weights: .route.weights}'";

#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// Service name
    service: String,
}

pub(crate) async fn run(args: &WatchArgs, context: &Context) -> Result<(), CliError> {
    let name = format!("trimtab watch of {}", default_actor());
    let mut watch = context.admin.watch(&args.service, &name);
    let mut has_warned = false;
    loop {
        match watch.next().await {
            Ok(event) => {
                context.output.line(&event, format_event)?;
                has_warned = false;
            }
            // Without `--timeout`, keep retrying indefinitely and warn once per outage.
            Err(error) if error.is_transient() && context.timeout().is_none() => {
                if !has_warned {
                    context.output.warn(&error.to_string());
                }
                has_warned = true;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

fn format_event(event: &WatchEvent) -> String {
    match event {
        WatchEvent::View(view) => format_view(view),
        WatchEvent::Absent {
            service, revision, ..
        } => {
            format!("{revision}  {service} is not registered\n")
        }
        WatchEvent::Staleness {
            possibly_stale: true,
            ..
        } => format!("{STALE}\n"),
        WatchEvent::Staleness {
            possibly_stale: false,
            ..
        } => "the replica has reconnected to a leader\n".to_owned(),
        _ => String::new(),
    }
}

fn format_view(view: &ServiceView) -> String {
    let groups: Vec<String> = view
        .groups
        .iter()
        .map(|group| {
            let members = || {
                view.instances
                    .iter()
                    .filter(|instance| instance.group == group.name)
            };
            let instances = members().count();
            let ready = members()
                .filter(|instance| instance.status() == InstanceStatus::Ready)
                .count();
            format!("{} {} {ready}/{instances} ready", group.name, group.state())
        })
        .collect();

    let rules: String = view
        .route()
        .rules
        .iter()
        .map(|rule| format!("; rule {rule}"))
        .collect();
    let policy = route::non_default_policy(view.route());
    format!(
        "{}  {}: {}; {}{rules}{}\n",
        view.revision,
        view.service,
        route_line(view.route()),
        groups.join(", "),
        policy.map_or(String::new(), |overrides| format!("; {overrides}"))
    )
}
