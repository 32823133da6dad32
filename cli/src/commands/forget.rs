//! `trimtab forget`: deletes services that have no instances, along with their routes and history.

use std::time::Duration;

use clap::Args;
use serde::Serialize;
use trimtab_admin::change::ChangeOptions;

use crate::args::{AuthorArgs, positive_duration};
use crate::change;
use crate::context::Context;
use crate::error::CliError;

const SERVICES_PER_REQUEST: usize = 64;

pub(crate) const EXAMPLES: &str = "\
The registry keeps a service's route and history after its last instance is gone. This command
deletes them. To remove a group, or a service that still has instances, use `trimtab teardown`.

Forgetting a service also releases its name from the Kubernetes namespaces that own it. The next
namespace to run Pods for that service claims the name.

Examples:
  trimtab forget catalog
  trimtab forget --unused-for 30d --dry-run   list services that have been unused for 30 days
  trimtab forget --unused-for 30d --reason 'old test services'";

#[derive(Debug, Args)]
pub(crate) struct ForgetArgs {
    /// Services to delete
    #[arg(value_name = "SERVICE", required_unless_present = "unused_for")]
    services: Vec<String>,

    /// Select every service that has no callers and has had no instances for this long
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, conflicts_with = "services")]
    unused_for: Option<Duration>,

    /// Preview the change without applying it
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

    let mut options = ChangeOptions::default();
    options.actor = args.author.actor();
    options.reason = args.author.reason.clone();
    options.dry_run = args.dry_run;
    let mut forgotten = Vec::new();
    for chunk in services.chunks(SERVICES_PER_REQUEST) {
        match context.admin.forget(chunk, &options).await {
            Ok(names) => forgotten.extend(names),
            Err(error) if forgotten.is_empty() || args.dry_run => {
                return Err(change::to_cli_error(error, &options));
            }
            Err(error) => {
                let hint = format!(
                    "services forgotten before the error: {}",
                    forgotten.join(", ")
                );
                return Err(change::to_cli_error(error, &options).hint(hint));
            }
        }
    }

    let report = Report {
        dry_run: args.dry_run,
        forgotten,
    };
    context.output.result(&report, render_report)?;
    if report.forgotten.is_empty() {
        let note = "nothing to forget: no matching services";
        context.output.note(note);
    }
    if args.dry_run {
        context.output.note(change::DRY_RUN);
    }
    Ok(())
}

/// Returns the services that have had no instances for at least `time`.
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

fn render_report(report: &Report) -> String {
    let verb = if report.dry_run { "would be" } else { "is" };
    report
        .forgotten
        .iter()
        .map(|service| format!("{service} {verb} forgotten\n"))
        .collect()
}
