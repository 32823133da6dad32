//! `trimtab check`: verifies a setup, and says how to repair what is wrong.

use clap::Args;
use serde::Serialize;
use trimtab_admin::AdminClient;
use trimtab_proto::v1::{CounterRule, InspectMetricsRequest, InspectMetricsResponse};

use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::table::{BAD, GOOD, NOTICE, wrapped};

mod forecast;
mod registry;
mod service;

pub(crate) const EXAMPLES: &str = "\
Without a service, it checks the replicas, TLS, the webhook, and whether any service has an alarm.
With a service, it also checks its instances, callers, reports and metrics, and runs the PromQL
queries. It then says what a rollout of this service would judge, and how long that would take at
the present rate of calls.

A cross marks a fault, and the exit code is then 7. An exclamation mark means that Trimtab works,
but could do more. The command changes nothing, and sends no event to the webhook.

Examples:
  trimtab check
  trimtab check catalog
  trimtab check catalog --instance v42-1 --counter must-not-fall=orders_total";

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// The service [default: only the registry]
    service: Option<String>,

    /// Read the metrics of this instance [default: a ready one of each release]
    #[arg(long, value_name = "ID", requires = "service")]
    instance: Option<String>,

    /// Also look for this counter, as `rollout start` would. Can be given several times
    #[arg(long = "counter", value_name = "RULE=SELECTOR", requires = "service")]
    counters: Vec<CounterRule>,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    checks: Vec<Check>,
    /// What was found in the metrics of one instance.
    metrics: Option<InspectMetricsResponse>,
    /// What a rollout of the service would do. `None` if no service was named, or if the rollout
    /// would be held.
    rollout: Option<String>,
}

/// The result of one check.
#[derive(Debug, Serialize)]
struct Check {
    name: &'static str,
    result: Outcome,
    /// What was found.
    message: String,
    /// What to do. Empty if the check has passed.
    advice: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    Passed,
    /// Trimtab works, but could do more.
    Warning,
    Failed,
}

impl Report {
    fn text(&self) -> String {
        let mut text: String = self.checks.iter().map(Check::text).collect();
        if let Some(forecast) = &self.rollout {
            text.push('\n');
            text.push_str(&wrapped("rollout:", GOOD, forecast));
        }
        text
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
        }
    }

    fn full_message(&self) -> String {
        match self.advice.as_str() {
            "" => self.message.clone(),
            advice => format!("{}. {advice}", self.message),
        }
    }

    fn text(&self) -> String {
        let (symbol, style) = match self.result {
            Outcome::Passed => ("√", GOOD),
            Outcome::Warning => ("!", NOTICE),
            Outcome::Failed => ("×", BAD),
        };
        wrapped(
            &format!("{symbol} {}:", self.name),
            style,
            &self.full_message(),
        )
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
            report.checks.extend(service::alarms(&services));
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

/// Adds the checks of one service and the forecast of its rollout to `report`.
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
        counters: args.counters.clone(),
    };
    let metrics = service::inspect(admin, &status, &request).await?;

    let checks = &mut report.checks;
    checks.extend(service::checks(&status, &metrics));
    checks.extend(service::links(&status));
    checks.extend(service::alarms(std::slice::from_ref(&status)));
    checks.extend(service::queries(admin, name).await?);

    report.metrics = metrics.found();
    if args.instance.is_none()
        && let Some(inspected) = &report.metrics
    {
        checks.extend(service::other_releases(admin, &status, inspected).await?);
    }

    report.rollout = forecast::describe(&status, report.metrics.as_ref());
    if report.rollout.is_none() {
        checks.push(Check::failed(
            "rollout",
            "it would see no calls now, so it would be held at its first step",
            "Check again while the service gets calls",
        ));
    }
    Ok(())
}

/// The failed checks of a service whose rollout has started, as sentences. The rollout runs in any
/// case, so a check that cannot be made is left out.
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
        .map(|check| check.full_message())
        .collect()
}
