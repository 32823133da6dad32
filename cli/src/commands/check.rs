//! `trimtab check`: diagnoses setup problems and suggests fixes.

use clap::Args;
use serde::Serialize;
use trimtab_admin::AdminClient;
use trimtab_proto::v1::{InspectMetricsRequest, InspectMetricsResponse};

use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::table::{BAD, GOOD, NOTICE, wrapped};

mod registry;
mod service;
mod signals;

pub(crate) const EXAMPLES: &str = "\
Checks the replicas, TLS, the webhook and alarms. If you specify a service, it also checks that
service's instances, callers, load reports and metrics, and runs the PromQL queries. It then shows
which signals a rollout would analyze.

Failed checks are marked with a cross and result in exit code 7. An exclamation mark is a warning:
Trimtab works, but the setup could be improved. The command is read-only and sends no webhook
events.

Examples:
  trimtab check
  trimtab check catalog
  trimtab check catalog --instance v42-1";

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Service to check [default: only the registry]
    service: Option<String>,

    /// Instance to scrape metrics from [default: one ready instance per release]
    #[arg(long, value_name = "ID", requires = "service")]
    instance: Option<String>,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    checks: Vec<Check>,
    /// Result of scraping one instance's metrics.
    metrics: Option<InspectMetricsResponse>,
}

#[derive(Debug, Serialize)]
struct Check {
    name: &'static str,
    result: Outcome,
    /// What the check found.
    message: String,
    /// Suggested fix. Empty if the check passed.
    advice: String,
    /// The trailing part of `message` that contains an alarm's details. Text output prints this
    /// part separately, below the advice.
    #[serde(skip)]
    details: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    Passed,
    /// Trimtab works, but the setup could be improved.
    Warning,
    Failed,
}

impl Report {
    fn text(&self) -> String {
        self.checks.iter().map(Check::text).collect()
    }
}

impl Check {
    fn passed(name: &'static str, message: impl Into<String>) -> Check {
        Check {
            result: Outcome::Passed,
            ..Check::failed(name, message, "")
        }
    }

    fn warning(name: &'static str, message: impl Into<String>, advice: impl Into<String>) -> Check {
        Check {
            result: Outcome::Warning,
            ..Check::failed(name, message, advice)
        }
    }

    fn failed(name: &'static str, message: impl Into<String>, advice: impl Into<String>) -> Check {
        Check {
            name,
            result: Outcome::Failed,
            message: message.into(),
            advice: advice.into(),
            details: String::new(),
        }
    }

    /// Returns the problem and the advice, without any details.
    fn summary(&self) -> String {
        let suffix = format!(". {}", self.details);
        let problem = self.message.strip_suffix(&suffix).unwrap_or(&self.message);
        match self.advice.as_str() {
            "" => problem.to_owned(),
            advice => format!("{problem}. {advice}"),
        }
    }

    fn text(&self) -> String {
        let (symbol, style) = match self.result {
            Outcome::Passed => ("√", GOOD),
            Outcome::Warning => ("!", NOTICE),
            Outcome::Failed => ("×", BAD),
        };
        let label = format!("{symbol} {}:", self.name);
        let mut text = wrapped(&label, style, &self.summary());
        if !self.details.is_empty() {
            let padding = " ".repeat(label.chars().count());
            text += &wrapped(&padding, style, &format!("{}.", self.details));
        }
        text
    }
}

pub(crate) async fn run(args: &CheckArgs, context: &Context) -> Result<(), CliError> {
    let admin = &context.admin;
    let mut report = Report {
        checks: registry::checks(&admin.cluster_status().await?, context.uses_tls),
        ..Report::default()
    };
    match &args.service {
        Some(name) => check_service(admin, args, name, &mut report).await?,
        None => {
            let services = admin.describe_all().await?.services;
            report.checks.extend(service::check_alarms(&services));
        }
    }
    context.output.result(&report, Report::text)?;

    let failed = report
        .checks
        .iter()
        .filter(|check| check.result == Outcome::Failed)
        .count();
    if failed > 0 {
        return Err(CliError::new(
            ErrorReason::Alarm,
            format!("failed checks: {failed}"),
        ));
    }
    Ok(())
}

/// Adds a service's checks to `report`.
async fn check_service(
    admin: &AdminClient,
    args: &CheckArgs,
    name: &str,
    report: &mut Report,
) -> Result<(), CliError> {
    let status = admin.describe(name).await?;
    let request = InspectMetricsRequest {
        service: name.to_owned(),
        instance_id: args.instance.clone().unwrap_or_default(),
    };
    let metrics = service::inspect(admin, &status, &request).await?;

    let checks = &mut report.checks;
    checks.extend(service::checks(&status, &metrics));
    checks.extend(service::check_links(&status));
    checks.extend(service::check_alarms(std::slice::from_ref(&status)));
    checks.extend(service::check_queries(admin, name).await?);

    report.metrics = metrics.into_response();
    if args.instance.is_none()
        && let Some(inspected) = &report.metrics
    {
        checks.extend(service::check_other_releases(admin, &status, inspected).await?);
    }

    checks.push(signals::check(&status, report.metrics.as_ref()));
    Ok(())
}

/// Runs a service's checks and returns those that failed, for printing as warnings after a rollout
/// starts.
///
/// The rollout proceeds regardless, so checks that can't be run are skipped.
pub(crate) async fn warnings(context: &Context, service: &str) -> Vec<String> {
    let Ok(status) = context.admin.describe(service).await else {
        return Vec::new();
    };
    let request = InspectMetricsRequest {
        service: service.to_owned(),
        ..InspectMetricsRequest::default()
    };
    let Ok(metrics) = service::inspect(&context.admin, &status, &request).await else {
        return Vec::new();
    };

    service::checks(&status, &metrics)
        .into_iter()
        .filter(|check| check.result == Outcome::Failed)
        .map(|check| check.summary())
        .collect()
}
