//! Checks a service's instances, callers, load reports and metrics.

use std::collections::{BTreeMap, BTreeSet};

use trimtab_admin::AdminClient;
use trimtab_client::Error;
use trimtab_proto::v1::{
    AlarmKind, DescribeResponse, FallbackPolicy, GroupState, InspectMetricsRequest,
    InspectMetricsResponse, InstanceDetail, InstanceStatus, QueryResult,
};
use trimtab_proto::{metrics_endpoint, urgency};

use super::{Check, registry};
use crate::error::CliError;
use crate::output::format::format_rate;

/// Maximum number of alarms to list. `trimtab status` shows the rest.
const ALARMS_SHOWN_MAX: usize = 10;

/// Ready instances needed per release to tell a faulty machine from a bad release.
const READY_INSTANCES_RECOMMENDED: u32 = 3;

/// Outcome of trying to scrape an instance's metrics.
#[derive(Debug)]
pub(super) enum Metrics {
    /// No instance advertises a metrics endpoint.
    NotExposed,
    /// This client doesn't have permission to request a scrape.
    PermissionDenied,
    Unreadable(String),
    Scraped(InspectMetricsResponse),
}

impl Metrics {
    pub(super) fn into_response(self) -> Option<InspectMetricsResponse> {
        match self {
            Metrics::Scraped(response) => Some(response),
            Metrics::NotExposed | Metrics::PermissionDenied | Metrics::Unreadable(_) => None,
        }
    }
}

/// Asks a replica to scrape one instance's metrics.
pub(super) async fn inspect(
    admin: &AdminClient,
    status: &DescribeResponse,
    request: &InspectMetricsRequest,
) -> Result<Metrics, CliError> {
    let mut instances = status.instances.iter().flat_map(|detail| &detail.instance);
    if request.instance_id.is_empty()
        && !instances.any(|instance| instance.metadata.contains_key(metrics_endpoint::KEY))
    {
        return Ok(Metrics::NotExposed);
    }

    match admin.inspect_metrics(request).await {
        Ok(response) => Ok(Metrics::Scraped(response)),
        Err(Error::PermissionDenied(_)) => Ok(Metrics::PermissionDenied),
        Err(error @ Error::Rejected(_)) => Ok(Metrics::Unreadable(error.to_string())),
        Err(error) => Err(error.into()),
    }
}

/// Checks whether the registry can scrape metrics from the service's other releases.
///
/// Tries one ready instance in each active, dark or torn-down group. Skips the group that has
/// already been scraped to produce `inspected`.
pub(super) async fn check_other_releases(
    admin: &AdminClient,
    status: &DescribeResponse,
    inspected: &InspectMetricsResponse,
) -> Result<Vec<Check>, CliError> {
    let mut checks = Vec::new();
    for group in &status.groups {
        let is_release = matches!(
            group.state(),
            GroupState::Active | GroupState::Dark | GroupState::TornDown
        );
        if !is_release || group.name == inspected.group {
            continue;
        }

        let mut instances = status.instances.iter().map(InstanceDetail::instance);
        let Some(instance) = instances.find(|instance| {
            instance.group == group.name && instance.status() == InstanceStatus::Ready
        }) else {
            continue;
        };

        let request = InspectMetricsRequest {
            service: status.service.clone(),
            instance_id: instance.id.clone(),
        };
        match inspect(admin, status, &request).await? {
            Metrics::Scraped(response) => {
                let message = format!(
                    "scraped {} successfully at {}",
                    response.group, response.endpoint
                );
                checks.push(Check::passed("metrics", message));
            }
            unavailable => checks.extend(metrics_checks(&unavailable)),
        }
    }
    Ok(checks)
}

/// Asks a replica to run its PromQL queries for `service`.
pub(super) async fn check_queries(
    admin: &AdminClient,
    service: &str,
) -> Result<Vec<Check>, CliError> {
    const NAME: &str = "queries";
    let inspected = match admin.inspect_queries(service).await {
        Err(Error::PermissionDenied(_)) => {
            let advice = "Use a deployer certificate for this service";
            return Ok(vec![Check::warning(
                NAME,
                "skipped (permission denied)",
                advice,
            )]);
        }
        inspected => inspected?,
    };

    let checks = inspected
        .queries
        .into_iter()
        .map(|query| match query.result() {
            QueryResult::Usable => Check::passed(NAME, query.message),
            QueryResult::Failed | QueryResult::TimedOut => Check::failed(NAME, query.message, ""),
            QueryResult::Empty | QueryResult::Unspecified => {
                Check::warning(NAME, query.message, "")
            }
        });
    Ok(checks.collect())
}

pub(super) fn checks(status: &DescribeResponse, metrics: &Metrics) -> Vec<Check> {
    let mut checks = vec![check_instances(status), check_callers(status)];
    checks.extend(check_unready_instances(status));

    for setting in &status.unsupported {
        let message = format!(
            "{} callers do not support {}",
            setting.kind, setting.setting
        );
        checks.push(Check::warning("callers", message, &setting.reason));
    }

    if status.callers > 0 {
        checks.push(check_load_reports(status, metrics));
    }
    checks.extend(metrics_checks(metrics));
    checks
}

/// Returns a check for each cross-region link. Broken links are omitted because they're already
/// reported as alarms.
pub(super) fn check_links(status: &DescribeResponse) -> Vec<Check> {
    let service = &status.service;
    let policy = status.route.as_ref().and_then(|route| route.policy);
    let is_forbidden = policy.is_some_and(|policy| policy.fallback() == FallbackPolicy::None);
    let is_unavailable = |link: &str| {
        let mut alarms = status.alarms.iter();
        alarms.any(|alarm| alarm.kind() == AlarmKind::FailoverUnavailable && alarm.group == link)
    };

    status
        .groups
        .iter()
        .filter(|group| group.state() == GroupState::Remote && !is_unavailable(&group.name))
        .map(|link| {
            if is_forbidden {
                Check::warning(
                    "failover",
                    format!(
                        "the policy for {service} does not allow failover to {}",
                        link.name
                    ),
                    format!("To allow it: trimtab policy {service} --fallback standby"),
                )
            } else {
                Check::passed(
                    "failover",
                    format!("ready instances in {}: {}", link.name, link.ready),
                )
            }
        })
        .collect()
}

pub(super) fn check_alarms(services: &[DescribeResponse]) -> Vec<Check> {
    let mut services = services.to_vec();
    urgency::sort_by_urgency(&mut services);

    let checks: Vec<Check> = services
        .iter()
        .flat_map(|service| &service.alarms)
        .filter(|alarm| !alarm.service.is_empty())
        .take(ALARMS_SHOWN_MAX)
        .map(|alarm| {
            let check = registry::alarm_check("alarms", alarm);
            Check {
                message: format!("{}: {}", alarm.service, check.message),
                ..check
            }
        })
        .collect();
    if checks.is_empty() {
        vec![Check::passed("alarms", "none firing")]
    } else {
        checks
    }
}

fn check_instances(status: &DescribeResponse) -> Check {
    let service = &status.service;
    let totals = status.totals.unwrap_or_default();
    let weighted = || {
        status
            .groups
            .iter()
            .filter(|group| group.intended_basis_points > 0)
    };
    let summary = format!(
        "{} of {} instances of {service} are ready",
        totals.ready, totals.instances
    );

    if let Some(group) = weighted().find(|group| group.ready == 0) {
        let message = format!("{service} {} has weight but no ready instances", group.name);
        Check::failed(
            "instances",
            message,
            format!("To see why: trimtab status {service}"),
        )
    } else if weighted().any(|group| group.ready < READY_INSTANCES_RECOMMENDED) {
        let advice = "Run at least three per release, so that a faulty machine isn't mistaken for a bad \
             release";
        Check::warning("instances", summary, advice)
    } else {
        Check::passed("instances", summary)
    }
}

/// Warns about an instance that is still starting and has reported why, such as a misconfigured
/// port. Only the first such instance is mentioned.
fn check_unready_instances(status: &DescribeResponse) -> Option<Check> {
    for detail in &status.instances {
        let reason = &detail.not_ready_reason;
        if let Some(instance) = &detail.instance
            && instance.status() == InstanceStatus::Starting
            && !reason.is_empty()
        {
            let message = format!(
                "instance {} in {} is not ready: {reason}",
                instance.id, instance.group
            );
            return Some(Check::warning("instances", message, ""));
        }
    }
    None
}

fn check_callers(status: &DescribeResponse) -> Check {
    let service = &status.service;
    // Don't count cross-region links. The registry lists them as callers because they watch the
    // service, but they send no traffic.
    let links = status
        .third_party_callers
        .iter()
        .filter(|caller| caller.profile.is_some_and(|profile| profile.is_link));
    if status.callers as usize <= links.count() {
        let advice = "Weights only affect connected callers. Connect them using the client crate, xDS, \
             Envoy, Eureka or DNS";
        return Check::failed(
            "callers",
            format!("{service} has no connected callers"),
            advice,
        );
    }

    if let Some(caller) = status
        .third_party_callers
        .iter()
        .find(|caller| !caller.nack_message.is_empty())
    {
        let message = format!(
            "{} ({}) rejected the routes for {service}: {}",
            caller.name, caller.kind, caller.nack_message
        );
        return Check::failed(
            "callers",
            message,
            "Upgrade the caller, or revert the setting that it rejected",
        );
    }

    let summary = format!(
        "{} of {} use the current route: {}",
        status.callers_confirmed,
        status.callers,
        format_caller_kinds(status)
    );
    if status.callers_confirmed < status.callers {
        Check::warning(
            "callers",
            summary,
            format!("If this persists, find the lagging callers with: trimtab status {service}"),
        )
    } else {
        Check::passed("callers", summary)
    }
}

/// Formats caller counts by kind, such as "2 via Envoy, 5 via the client crate".
fn format_caller_kinds(status: &DescribeResponse) -> String {
    let mut kinds = BTreeMap::<&str, u32>::new();
    for caller in &status.third_party_callers {
        *kinds.entry(&caller.kind).or_default() += 1;
    }
    let with_client_crate = status
        .callers
        .saturating_sub(status.third_party_callers_total);
    kinds.insert("the client crate", with_client_crate);

    let counts: Vec<String> = kinds
        .iter()
        .filter(|(_, count)| **count > 0)
        .map(|(kind, count)| format!("{count} via {kind}"))
        .collect();
    counts.join(", ")
}

fn check_load_reports(status: &DescribeResponse, metrics: &Metrics) -> Check {
    let service = &status.service;
    let totals = status.totals.unwrap_or_default();
    let non_reporting: BTreeSet<&str> = status
        .third_party_callers
        .iter()
        .filter(|caller| {
            caller
                .profile
                .is_some_and(|profile| profile.lacks_load_reports)
        })
        .map(|caller| caller.kind.as_str())
        .collect();
    let non_reporting = non_reporting.into_iter().collect::<Vec<_>>().join(" and ");

    if totals.requests > 0 && !totals.is_scraped {
        Check::passed(
            "reports",
            format!(
                "callers report a request rate of {}",
                format_rate(super::signals::rate(status))
            ),
        )
    } else if non_reporting.is_empty() {
        let message = format!("no requests to {service} were reported in the last 10 seconds");
        Check::warning("reports", message, "Canary analysis needs traffic")
    } else if matches!(metrics, Metrics::NotExposed) {
        let message = format!(
            "{non_reporting} callers don't send load reports, so a rollout of {service} would \
             see no traffic"
        );
        Check::failed("reports", message, "Start the instances with --metrics")
    } else {
        Check::passed(
            "reports",
            format!(
                "{non_reporting} callers don't send load reports, so rollouts use instance \
                 metrics instead"
            ),
        )
    }
}

fn metrics_checks(metrics: &Metrics) -> Vec<Check> {
    let check = match metrics {
        Metrics::Scraped(response) => return scraped_metrics_checks(response),
        Metrics::NotExposed => Check::warning(
            "metrics",
            "no instances expose metrics, so rollouts can't compare CPU and memory usage",
            "Start the instances with --metrics",
        ),
        Metrics::PermissionDenied => Check::warning(
            "metrics",
            "skipped (permission denied)",
            "Use an operator certificate, or a deployer certificate for this service",
        ),
        Metrics::Unreadable(reason) => Check::failed(
            "metrics",
            reason,
            "Check the instance's --metrics flag, and that the replicas can reach its port",
        ),
    };
    vec![check]
}

/// Returns one passing check listing the metrics found, plus a warning for each missing metric.
fn scraped_metrics_checks(response: &InspectMetricsResponse) -> Vec<Check> {
    let (present, missing): (Vec<_>, Vec<_>) = response
        .metrics
        .iter()
        .partition(|metric| !metric.found.is_empty());

    let mut checks = Vec::new();
    if !present.is_empty() {
        let names: Vec<String> = present
            .iter()
            .map(|metric| match metric.advice.as_str() {
                "" => format!("{} ({})", metric.name, metric.found),
                more => format!("{} ({}: {more})", metric.name, metric.found),
            })
            .collect();
        let message = format!(
            "instance {} ({}) exposes {}",
            response.instance_id,
            response.endpoint,
            names.join(", ")
        );
        checks.push(Check::passed("metrics", message));
    }

    for metric in missing {
        checks.push(Check::warning(
            "metrics",
            format!("{} not found", metric.name),
            format!("To add it: {}", metric.advice),
        ));
    }
    checks
}
