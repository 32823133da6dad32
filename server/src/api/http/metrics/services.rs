//! Metrics by service and group.
//!
//! Counters have the calls that were reported to this replica, so queries add them up. Gauges are
//! those of the whole cluster at the last status, so queries take their maximum.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use trimtab_proto::internal::v1::{CallTotals, LoadTotals, ServiceLoadTotals, TablePeriod};
use trimtab_proto::latency::BOUNDS_US;
use trimtab_proto::v1::{DescribeResponse, GroupStatus};
use trimtab_registry::name::ServiceName;
use trimtab_registry::route::WHOLE;

use crate::api::Parts;
use crate::api::http::metrics::label;
use crate::monitor::overview::RegistryStatus;

/// Maximum number of services with metrics, because each adds up to 75 series.
const SERVICES_MAX: usize = 1_000;

type Labels = Vec<(&'static str, String)>;

/// The totals by the names of the service and the group.
type ByGroup<'a> = HashMap<(&'a str, &'a str), &'a CallTotals>;

/// The name of a metric, its help text, and how to read its value.
type Definition<T, V> = (&'static str, &'static str, fn(&T) -> V);

const COUNTERS: [Definition<CallTotals, u64>; 7] = [
    ("group_calls", "Calls that followed the weights", |totals| {
        totals.calls
    }),
    (
        "group_failed_calls",
        "Calls that followed the weights and failed",
        |totals| totals.errors,
    ),
    (
        "group_client_errors",
        "Calls that got a response such as 404, if callers report that apart",
        |totals| totals.client_errors,
    ),
    ("group_redirects", "Calls that got a redirect", |totals| {
        totals.redirects
    }),
    (
        "group_cancelled_calls",
        "Calls that their callers gave up early. They are not among the calls",
        |totals| totals.cancelled,
    ),
    (
        "group_retried_calls",
        "Failed attempts that the client crate has retried",
        |totals| totals.retried,
    ),
    (
        "group_unreachable_calls",
        "Calls for the group whose caller could use none of its instances",
        |totals| totals.unreachable,
    ),
];

const DIRECT_COUNTERS: [Definition<CallTotals, u64>; 2] = [
    ("group_direct_calls", "Calls by rule or by name", |totals| {
        totals.calls
    }),
    (
        "group_direct_failed_calls",
        "Calls by rule or by name that failed",
        |totals| totals.errors,
    ),
];

const GAUGES: [Definition<DescribeResponse, u32>; 2] = [
    ("service_callers", "Connected callers", |service| {
        service.callers
    }),
    (
        "service_callers_behind",
        "Callers that use an older route",
        |service| service.callers.saturating_sub(service.callers_confirmed),
    ),
];

#[derive(Debug)]
pub(super) struct ServiceMetrics {
    parts: Parts,
    status: Arc<RegistryStatus>,
}

impl ServiceMetrics {
    pub(super) fn new(parts: Parts, status: Arc<RegistryStatus>) -> ServiceMetrics {
        ServiceMetrics { parts, status }
    }

    fn encode_state(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        services: &[&DescribeResponse],
    ) -> fmt::Result {
        let shares = groups(services).map(|(service, group)| {
            (
                group_labels(service, group),
                f64::from(group.intended_basis_points) / f64::from(WHOLE),
            )
        });
        let help = "The weight of the group, from 0 to 1";
        gauges(encoder, "group_intended_share_ratio", help, shares)?;

        let instances = groups(services).flat_map(|(service, group)| {
            let counts = [
                ("ready", group.ready),
                ("starting", group.starting),
                ("suspect", group.suspect),
                ("draining", group.draining),
            ];
            counts.map(|(status, count)| {
                let status = vec![("status", status.to_owned())];
                (
                    [group_labels(service, group), status].concat(),
                    count.into(),
                )
            })
        });
        gauges(encoder, "group_instances", "Instances by status", instances)?;

        for (name, help, value) in GAUGES {
            let values = services
                .iter()
                .map(|service| (service_labels(service), value(service).into()));
            gauges(encoder, name, help, values)?;
        }

        let registry = self.parts.cluster.raft.registry();
        let changed = services.iter().filter_map(|service| {
            let stored = registry.service(&ServiceName::parse(&service.service).ok()?)?;
            let at_ms = stored.history().map(|change| change.at_ms).max()?;
            Some((service_labels(service), at_ms as f64 / 1_000.0))
        });
        let help = "The last change of the route, in seconds since 1970";
        gauges(
            encoder,
            "service_last_change_timestamp_seconds",
            help,
            changed,
        )
    }

    fn encode_calls(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        services: &[&DescribeResponse],
    ) -> fmt::Result {
        let names: Vec<ServiceName> = services
            .iter()
            .filter_map(|service| ServiceName::parse(&service.service).ok())
            .collect();
        let reported = self.parts.callers.reports.totals(
            self.parts.cluster.started.elapsed(),
            &names,
            TablePeriod::Unspecified,
        );
        let weighted = by_group(&reported.services, |totals| &totals.by_weight);
        let direct = by_group(&reported.services, |totals| &totals.by_name);

        // A counter begins at 0. Otherwise Prometheus would miss its first increase.
        let totals = |rows: &ByGroup<'_>, service: &DescribeResponse, group: &str| {
            rows.get(&(&*service.service, group))
                .map_or_else(CallTotals::default, |&totals| totals.clone())
        };
        let with_labels = |rows: &ByGroup<'_>| -> Vec<(Labels, CallTotals)> {
            groups(services)
                .map(|(service, group)| {
                    (
                        group_labels(service, group),
                        totals(rows, service, &group.name),
                    )
                })
                .collect()
        };
        let weighted_totals = with_labels(&weighted);
        let direct_totals = with_labels(&direct);

        for (definitions, groups) in [
            (&COUNTERS[..], &weighted_totals),
            (&DIRECT_COUNTERS, &direct_totals),
        ] {
            for (name, help, value) in definitions {
                let values = groups
                    .iter()
                    .map(|(labels, totals)| (labels.clone(), value(totals)));
                counters(encoder, name, help, values)?;
            }
        }

        let no_instance = services.iter().map(|service| {
            (
                service_labels(service),
                totals(&weighted, service, "").calls,
            )
        });
        let help = "Calls that failed because they found no instance";
        counters(encoder, "service_no_instance_calls", help, no_instance)?;

        let name = "group_call_duration_seconds";
        let help = "Time until the response headers of successful calls, if callers report it";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        for (labels, totals) in &weighted_totals {
            if !totals.latency_buckets.is_empty() {
                let buckets = buckets(&totals.latency_buckets);
                let count = buckets
                    .iter()
                    .map(|(_, count)| *count)
                    .fold(0, u64::wrapping_add);
                let sum = totals.latency_micros as f64 / 1e6;
                let mut series = family.encode_family(labels)?;
                series.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
            }
        }
        Ok(())
    }
}

impl Collector for ServiceMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut services: Vec<&DescribeResponse> = self.status.services.iter().collect();
        // A caller without recent calls keeps the series of its service from coming and going.
        services.sort_by_key(|service| {
            let has_calls = service.totals.is_some_and(|totals| totals.calls > 0);
            let has_rollout = service.rollout.is_some();
            (
                service.alarms.is_empty(),
                !has_rollout,
                !has_calls,
                service.callers == 0,
            )
        });
        services.truncate(SERVICES_MAX);

        let omitted = self.status.services.len() - services.len();
        let help = "Services that have no metrics, because there are too many";
        gauges(
            &mut encoder,
            "omitted_services",
            help,
            [(Vec::new(), omitted as f64)],
        )?;

        let help = "When the gauges of services and groups were collected, in seconds since 1970";
        let at = [(Vec::new(), self.status.at_ms as f64 / 1_000.0)];
        gauges(&mut encoder, "status_timestamp_seconds", help, at)?;

        encode_alarms_and_rollouts(&mut encoder, &services)?;
        self.encode_state(&mut encoder, &services)?;
        self.encode_calls(&mut encoder, &services)
    }
}

fn by_group(
    services: &[ServiceLoadTotals],
    rows: fn(&ServiceLoadTotals) -> &[LoadTotals],
) -> ByGroup<'_> {
    let groups = services.iter().flat_map(|totals| {
        rows(totals)
            .iter()
            .filter(|row| row.instance_id.is_empty() && row.identity.is_empty())
            .filter_map(|row| Some(((&*totals.service, &*row.group), row.totals.as_ref()?)))
    });
    groups.collect()
}

fn encode_alarms_and_rollouts(
    encoder: &mut DescriptorEncoder<'_>,
    services: &[&DescribeResponse],
) -> fmt::Result {
    let mut alarms: BTreeMap<Labels, f64> = BTreeMap::new();
    let mut states = Vec::new();
    let mut evidence = Vec::new();
    for service in services {
        let labels_with = |more: Labels| [service_labels(service), more].concat();
        for alarm in &service.alarms {
            let labels = labels_with(vec![
                ("group", alarm.group.clone()),
                ("kind", label(alarm.kind().as_str_name(), "ALARM_KIND_")),
                (
                    "severity",
                    label(alarm.severity().as_str_name(), "SEVERITY_"),
                ),
            ]);
            *alarms.entry(labels).or_default() += 1.0;
        }

        if let Some(rollout) = &service.rollout
            && let Some(target) = rollout.targets.first()
        {
            let group = ("group", target.canary.clone());
            let state = (
                "state",
                label(rollout.state().as_str_name(), "ROLLOUT_STATE_"),
            );
            states.push((labels_with(vec![group.clone(), state]), 1.0));
            evidence.push((
                labels_with(vec![group]),
                f64::from(rollout.evidence_percent) / 100.0,
            ));
        }
    }

    gauges(encoder, "service_alarms", "Alarms of the service", alarms)?;
    let help = "1 for the state of the newest rollout, until the route changes after its end";
    gauges(encoder, "rollout_state", help, states)?;
    let help = "The evidence against the canary, up to a minute old. At 1 it is rolled back";
    gauges(encoder, "rollout_evidence_ratio", help, evidence)
}

fn groups<'a>(
    services: &[&'a DescribeResponse],
) -> impl Iterator<Item = (&'a DescribeResponse, &'a GroupStatus)> {
    let groups =
        |service: &'a DescribeResponse| service.groups.iter().map(move |group| (service, group));
    services.iter().copied().flat_map(groups)
}

fn service_labels(service: &DescribeResponse) -> Labels {
    vec![("service", service.service.clone())]
}

fn group_labels(service: &DescribeResponse, group: &GroupStatus) -> Labels {
    vec![
        ("service", service.service.clone()),
        ("group", group.name.clone()),
    ]
}

/// Keeps each fourth bound of a report. Returns the upper bounds in seconds, and the counts.
fn buckets(counts: &[u64]) -> Vec<(f64, u64)> {
    let buckets = (2..BOUNDS_US.len() + 4).step_by(4).map(|last| {
        let bound = BOUNDS_US
            .get(last)
            .map_or(f64::INFINITY, |micros| *micros as f64 / 1e6);
        let joined = counts.iter().take(last + 1).skip(last.saturating_sub(3));
        (bound, joined.copied().fold(0, u64::wrapping_add))
    });
    buckets.collect()
}

fn gauges(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    values: impl IntoIterator<Item = (Labels, f64)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (labels, value) in values {
        if labels.is_empty() {
            family.encode_gauge(&value)?;
        } else {
            family.encode_family(&labels)?.encode_gauge(&value)?;
        }
    }
    Ok(())
}

fn counters(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    values: impl IntoIterator<Item = (Labels, u64)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    for (labels, value) in values {
        let mut series = family.encode_family(&labels)?;
        series.encode_counter::<NoLabelSet, _, u64>(&value, None)?;
    }
    Ok(())
}
