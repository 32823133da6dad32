//! `trimtab forget`: remove services that have no instances, with their routes and history.

use std::time::Duration;

use clap::Args;
use serde::Serialize;
use trimtab_admin::change::ChangeOptions;

use crate::args::{AuthorArgs, positive_duration};
use crate::change;
use crate::context::Context;
use crate::error::CliError;

/// The maximum number of services in one request.
const SERVICES_PER_REQUEST: usize = 64;

pub(crate) const EXAMPLES: &str = "\
A service without instances keeps its route and its history until this command removes it. To end a
service that has instances, or to remove a group, use `trimtab teardown`.

The command also removes the Kubernetes namespaces that the service belongs to. The next namespace
with Pods for this name then gets it.

Examples:
  trimtab forget catalog
  trimtab forget --unused-for 30d --dry-run   services without instances and callers for 30 days
  trimtab forget --unused-for 30d --reason 'old test services'";

#[derive(Debug, Args)]
pub(crate) struct ForgetArgs {
    /// The services
    #[arg(value_name = "SERVICE", required_unless_present = "unused_for")]
    services: Vec<String>,

    /// All services without instances for this time, and without callers
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, conflicts_with = "services")]
    unused_for: Option<Duration>,

    /// Show what would happen, but change nothing
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    author: AuthorArgs,
}

#[derive(Debug, Serialize)]
struct Report {
    dry_run: bool,
    forgotten: Vec<String>,
}

pub(crate) async fn run(args: &ForgetArgs, context: &Context) -> Result<(), CliError> {
    let services = match args.unused_for {
        None => args.services.clone(),
        Some(unused) => unused_services(context, unused).await?,
    };

    let options = ChangeOptions {
        actor: args.author.actor(),
        reason: args.author.reason.clone(),
        dry_run: args.dry_run,
        ..ChangeOptions::default()
    };
    let mut forgotten = Vec::new();
    for chunk in services.chunks(SERVICES_PER_REQUEST) {
        match context.admin.forget(chunk, &options).await {
            Ok(names) => forgotten.extend(names),
            Err(error) if forgotten.is_empty() || args.dry_run => {
                return Err(change::error(error, &options));
            }
            Err(error) => {
                let done = format!("these were forgotten before: {}", forgotten.join(", "));
                return Err(change::error(error, &options).hint(done));
            }
        }
    }

    let report = Report {
        dry_run: args.dry_run,
        forgotten,
    };
    context.output.result(&report, text)?;
    if report.forgotten.is_empty() {
        let note = "nothing to forget: no such service is registered";
        context.output.note(note);
    }
    if args.dry_run {
        context.output.note(change::DRY_RUN);
    }
    Ok(())
}

/// Returns the services that have had no instance for at least `time`.
async fn unused_services(context: &Context, time: Duration) -> Result<Vec<String>, CliError> {
    let overview = context.admin.describe_all().await?;
    context.warn_if_stale(overview.possibly_stale);

    Ok(overview
        .services
        .into_iter()
        .filter(|status| status.gone_for().is_some_and(|gone_for| gone_for >= time))
        .map(|status| status.service)
        .collect())
}

fn text(report: &Report) -> String {
    let verb = if report.dry_run { "would be" } else { "is" };
    report
        .forgotten
        .iter()
        .map(|service| format!("{service} {verb} forgotten\n"))
        .collect()
}
