//! The checks of one service: its instances, callers, reports and metrics.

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

/// The maximum number of alarms that are listed. `trimtab status` shows the others.
const ALARMS_SHOWN_MAX: usize = 10;

/// With fewer ready instances in a release, one faulty machine looks like a bad release.
const READY_INSTANCES_RECOMMENDED: u32 = 3;

/// What is known about the metrics of the instances.
#[derive(Debug)]
pub(super) enum Metrics {
    /// No instance names a metrics endpoint.
    None,
    /// The role of this client may not make a replica read the metrics.
    PermissionDenied,
    Unreadable(String),
    Found(InspectMetricsResponse),
}

impl Metrics {
    pub(super) fn found(self) -> Option<InspectMetricsResponse> {
        match self {
            Metrics::Found(found) => Some(found),
            _ => None,
        }
    }
}

/// Lets a replica read the metrics of one instance.
pub(super) async fn inspect(
    admin: &AdminClient,
    status: &DescribeResponse,
    request: &InspectMetricsRequest,
) -> Result<Metrics, CliError> {
    let mut instances = status.instances.iter().flat_map(|detail| &detail.instance);
    if request.instance_id.is_empty()
        && !instances.any(|instance| instance.metadata.contains_key(metrics_endpoint::KEY))
    {
        return Ok(Metrics::None);
    }

    match admin.inspect_metrics(request).await {
        Ok(found) => Ok(Metrics::Found(found)),
        Err(Error::PermissionDenied(_)) => Ok(Metrics::PermissionDenied),
        Err(error @ Error::Rejected(_)) => Ok(Metrics::Unreadable(error.to_string())),
        Err(error) => Err(error.into()),
    }
}

/// Lets a replica read the metrics of one ready instance of each release that can get calls. The
/// release of `inspected` was read already.
pub(super) async fn other_releases(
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
            ..InspectMetricsRequest::default()
        };
        match inspect(admin, status, &request).await? {
            Metrics::Found(found) => {
                let message = format!("those of {} can be read at {}", found.group, found.endpoint);
                checks.push(Check::passed("metrics", message));
            }
            unavailable => checks.extend(metrics_checks(&unavailable)),
        }
    }
    Ok(checks)
}

/// Lets a replica run its PromQL queries for a service.
pub(super) async fn queries(admin: &AdminClient, service: &str) -> Result<Vec<Check>, CliError> {
    const NAME: &str = "queries";
    let inspected = match admin.inspect_queries(service).await {
        Err(Error::PermissionDenied(_)) => {
            let advice = "That needs the certificate of a deployer of this service";
            return Ok(vec![Check::warning(NAME, "no query was run", advice)]);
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
    let mut checks = vec![instances(status), callers(status)];
    checks.extend(not_ready(status));

    for setting in &status.unsupported {
        let message = format!(
            "callers with {} do not obey {}",
            setting.kind, setting.setting
        );
        checks.push(Check::warning("callers", message, &setting.reason));
    }

    if status.callers > 0 {
        checks.push(reports(status, metrics));
    }
    checks.extend(metrics_checks(metrics));
    checks
}

/// Returns a check for each link to another region. A broken link is left out, because an alarm
/// already reports it.
pub(super) fn links(status: &DescribeResponse) -> Vec<Check> {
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
                    format!("the policy of {service} forbids calls to {}", link.name),
                    format!("To allow them: trimtab policy {service} --fallback standby"),
                )
            } else {
                Check::passed(
                    "failover",
                    format!("ready instances of {}: {}", link.name, link.ready),
                )
            }
        })
        .collect()
}

pub(super) fn alarms(services: &[DescribeResponse]) -> Vec<Check> {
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
        vec![Check::passed("alarms", "there are none")]
    } else {
        checks
    }
}

fn instances(status: &DescribeResponse) -> Check {
    let service = &status.service;
    let totals = status.totals.unwrap_or_default();
    let weighted = || {
        status
            .groups
            .iter()
            .filter(|group| group.intended_basis_points > 0)
    };
    let found = format!(
        "{} of {} instances of {service} are ready",
        totals.ready, totals.instances
    );

    if let Some(group) = weighted().find(|group| group.ready == 0) {
        let message = format!("{service} {} has weight, but no ready instance", group.name);
        Check::failed(
            "instances",
            message,
            format!("To see why: trimtab status {service}"),
        )
    } else if weighted().any(|group| group.ready < READY_INSTANCES_RECOMMENDED) {
        let advice =
            "Run three of each release. With fewer, a faulty machine looks like a bad release";
        Check::warning("instances", found, advice)
    } else {
        Check::passed("instances", found)
    }
}

/// Returns a warning for the first instance that says why it is not ready, such as one with a wrong
/// port.
fn not_ready(status: &DescribeResponse) -> Option<Check> {
    status.instances.iter().find_map(|detail| {
        let instance = detail.instance.as_ref()?;
        let reason = &detail.not_ready_reason;
        (instance.status() == InstanceStatus::Starting && !reason.is_empty()).then(|| {
            let message = format!(
                "{} of {} is not ready: {reason}",
                instance.id, instance.group
            );
            Check::warning("instances", message, "")
        })
    })
}

fn callers(status: &DescribeResponse) -> Check {
    let service = &status.service;
    // A link watches the service like a caller, but sends no calls. So links alone are not enough.
    let links = status
        .third_party_callers
        .iter()
        .filter(|caller| caller.profile.is_some_and(|profile| profile.is_link));
    if status.callers as usize <= links.count() {
        let advice = "Weights move only the calls of connected callers. Connect them by the client crate, xDS, Envoy, Eureka or DNS";
        return Check::failed(
            "callers",
            format!("no caller of {service} is connected"),
            advice,
        );
    }

    if let Some(caller) = status
        .third_party_callers
        .iter()
        .find(|caller| !caller.nack_message.is_empty())
    {
        let message = format!(
            "{} ({}) rejects the routes of {service}: {}",
            caller.name, caller.kind, caller.nack_message
        );
        return Check::failed(
            "callers",
            message,
            "Upgrade it, or undo the setting that it names",
        );
    }

    let found = format!(
        "{} of {} use the current route: {}",
        status.callers_confirmed,
        status.callers,
        caller_kinds(status)
    );
    if status.callers_confirmed < status.callers {
        Check::warning(
            "callers",
            found,
            format!("If that stays so, see which are behind: trimtab status {service}"),
        )
    } else {
        Check::passed("callers", found)
    }
}

/// Counts the callers of each kind: "2 with Envoy, 5 with the client crate".
fn caller_kinds(status: &DescribeResponse) -> String {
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
        .map(|(kind, count)| format!("{count} with {kind}"))
        .collect();
    counts.join(", ")
}

fn reports(status: &DescribeResponse, metrics: &Metrics) -> Check {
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
                "callers report calls at {}",
                format_rate(super::forecast::rate(status))
            ),
        )
    } else if non_reporting.is_empty() {
        let message = format!("no call to {service} was reported in the last 10 seconds");
        Check::warning(
            "reports",
            message,
            "A rollout needs calls to judge a release",
        )
    } else if matches!(metrics, Metrics::None) {
        let message = format!(
            "{non_reporting} callers report nothing, so a rollout of {service} would see no calls"
        );
        Check::failed("reports", message, "Start the instances with --metrics")
    } else {
        Check::passed(
            "reports",
            format!(
                "{non_reporting} callers report nothing, so a rollout reads the metrics instead"
            ),
        )
    }
}

fn metrics_checks(metrics: &Metrics) -> Vec<Check> {
    let check = match metrics {
        Metrics::Found(found) => return found_metrics_checks(found),
        Metrics::None => Check::warning(
            "metrics",
            "no instance has any, so CPU time and memory are not compared",
            "Start the instances with --metrics",
        ),
        Metrics::PermissionDenied => Check::warning(
            "metrics",
            "they were not read",
            "That needs the certificate of an operator, or of a deployer of this service",
        ),
        Metrics::Unreadable(reason) => Check::failed(
            "metrics",
            reason,
            "Correct --metrics of the instance, or let the replicas reach that port",
        ),
    };
    vec![check]
}

/// Returns one check for all metrics that the instance has, and a warning for each missing one.
fn found_metrics_checks(found: &InspectMetricsResponse) -> Vec<Check> {
    let (present, missing): (Vec<_>, Vec<_>) = found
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
            "instance {} has at {}: {}",
            found.instance_id,
            found.endpoint,
            names.join(", ")
        );
        checks.push(Check::passed("metrics", message));
    }

    for metric in missing {
        checks.push(Check::warning(
            "metrics",
            format!("{} not found", metric.name),
            format!("To get it: {}", metric.advice),
        ));
    }
    checks
}
