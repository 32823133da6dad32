//! Per-service and per-group metrics.
//!
//! Counters only cover traffic reported to this replica, so aggregate them across replicas with
//! `sum`. Gauges describe the whole cluster as of the last status collection, so use `max`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use trimtab_proto::internal::v1::{LoadTotals, RequestTotals, ServiceLoadTotals, TablePeriod};
use trimtab_proto::latency::BOUNDS_US;
use trimtab_proto::v1::{DescribeResponse, GroupStatus};
use trimtab_registry::name::ServiceName;
use trimtab_registry::route::WHOLE;

use crate::api::Components;
use crate::api::http::metrics::label;
use crate::monitor::overview::RegistryStatus;

/// Maximum services to export. This limits cardinality, since each adds up to 75 series.
const SERVICES_MAX: usize = 1_000;

/// How many reported latency buckets are merged into each histogram bucket, to limit cardinality.
const BUCKETS_MERGED: usize = 4;

/// The index in `BOUNDS_US` of the histogram's first upper bound, which is 150 microseconds.
const FIRST_BOUND: usize = 2;

/// The group name used for requests that found no instance.
const NO_GROUP: &str = "";

type Labels = Vec<(&'static str, String)>;

/// Reported request totals, keyed by service and group name.
struct RequestsByGroup<'a>(HashMap<(&'a str, &'a str), &'a RequestTotals>);

/// One group's labels and request totals.
struct GroupRequests {
    labels: Labels,
    totals: RequestTotals,
}

/// Ranks services when there are more than [`SERVICES_MAX`]. Fields are compared in order, and the
/// highest-ranked services are exported.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Priority {
    /// Whether the service has instances or callers. A deleted one's rollout still raises alarms.
    is_in_use: bool,
    has_alarms: bool,
    has_live_rollout: bool,
    has_requests: bool,
    /// Keeps a low-traffic service's series from disappearing between requests.
    has_callers: bool,
}

/// A metric's name, help text and accessor.
type Definition<T, V> = (&'static str, &'static str, fn(&T) -> V);

const COUNTERS: [Definition<RequestTotals, u64>; 7] = [
    ("group_requests", "Requests routed by weight", |totals| {
        totals.requests
    }),
    (
        "group_failed_requests",
        "Failed requests routed by weight",
        |totals| totals.errors,
    ),
    (
        "group_client_errors",
        "Requests that returned a client error such as 404, if callers report these separately",
        |totals| totals.client_errors,
    ),
    (
        "group_redirects",
        "Requests that returned a redirect",
        |totals| totals.redirects,
    ),
    (
        "group_canceled_requests",
        "Requests canceled early by the caller, which are excluded from the request total",
        |totals| totals.cancelled,
    ),
    (
        "group_retried_requests",
        "Failed attempts retried by the client crate",
        |totals| totals.retried,
    ),
    (
        "group_unreachable_requests",
        "Requests intended for the group when the caller could not use any of its instances",
        |totals| totals.unreachable,
    ),
];

const DIRECT_COUNTERS: [Definition<RequestTotals, u64>; 2] = [
    (
        "group_direct_requests",
        "Requests routed by rule or group name",
        |totals| totals.requests,
    ),
    (
        "group_direct_failed_requests",
        "Failed requests routed by rule or group name",
        |totals| totals.errors,
    ),
];

const GAUGES: [Definition<DescribeResponse, u32>; 2] = [
    ("service_callers", "Connected callers", |service| {
        service.callers
    }),
    (
        "service_lagging_callers",
        "Callers still using an older route",
        |service| service.callers.saturating_sub(service.callers_confirmed),
    ),
];

#[derive(Debug)]
pub(super) struct ServiceMetrics {
    components: Components,
    status: Arc<RegistryStatus>,
}

impl ServiceMetrics {
    pub(super) fn new(components: Components, status: Arc<RegistryStatus>) -> ServiceMetrics {
        ServiceMetrics { components, status }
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
        let help = "The group's weight, from 0 to 1";
        encode_gauges(encoder, "group_weight_ratio", help, shares)?;

        let mut instances = Vec::new();
        for (service, group) in groups(services) {
            let counts = [
                ("ready", group.ready),
                ("starting", group.starting),
                ("suspect", group.suspect),
                ("draining", group.draining),
            ];
            for (status, count) in counts {
                let mut labels = group_labels(service, group);
                labels.push(("status", status.to_owned()));
                instances.push((labels, f64::from(count)));
            }
        }
        encode_gauges(encoder, "group_instances", "Instances by status", instances)?;

        for (name, help, value) in GAUGES {
            let values = services
                .iter()
                .map(|service| (service_labels(service), value(service).into()));
            encode_gauges(encoder, name, help, values)?;
        }

        let registry = self.components.cluster.raft.registry();
        let change_times = services.iter().filter_map(|service| {
            let name = ServiceName::parse(&service.service).ok()?;
            let stored = registry.service(&name)?;
            let at = stored.history().map(|change| change.at).max()?;
            Some((service_labels(service), at.as_secs_f64()))
        });
        let help = "Time of the last route change, in Unix seconds";
        encode_gauges(
            encoder,
            "service_last_change_timestamp_seconds",
            help,
            change_times,
        )
    }

    fn encode_requests(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        services: &[&DescribeResponse],
    ) -> fmt::Result {
        let names: Vec<ServiceName> = services
            .iter()
            .filter_map(|service| ServiceName::parse(&service.service).ok())
            .collect();
        let reported = self.components.callers.reports.totals(
            self.components.cluster.started.elapsed(),
            &names,
            TablePeriod::Unspecified,
        );
        let weighted = RequestsByGroup::new(&reported.services, |service| &service.by_weight);
        let direct = RequestsByGroup::new(&reported.services, |service| &service.by_name);

        let weighted_requests = weighted.with_labels(services);
        encode_group_counters(encoder, &COUNTERS, &weighted_requests)?;
        encode_group_counters(encoder, &DIRECT_COUNTERS, &direct.with_labels(services))?;

        let no_instance = services.iter().map(|service| {
            let requests = weighted.get(&service.service, NO_GROUP).requests;
            (service_labels(service), requests)
        });
        let help = "Requests that failed because no instance was available";
        encode_counters(encoder, "service_no_instance_requests", help, no_instance)?;

        encode_latencies(encoder, &weighted_requests)
    }
}

impl Collector for ServiceMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (services, omitted) = select_services(&self.status.services);

        let help = "Services omitted from metrics because the service limit was exceeded";
        encode_gauges(
            &mut encoder,
            "omitted_services",
            help,
            [(Vec::new(), omitted as f64)],
        )?;

        let help = "Time the service and group gauges were last collected, in Unix seconds";
        let collected_at = [(Vec::new(), self.status.at.as_secs_f64())];
        encode_gauges(&mut encoder, "status_timestamp_seconds", help, collected_at)?;

        encode_alarms_and_rollouts(&mut encoder, &services)?;
        self.encode_state(&mut encoder, &services)?;
        self.encode_requests(&mut encoder, &services)
    }
}

impl Priority {
    fn new(service: &DescribeResponse) -> Priority {
        Priority {
            is_in_use: service.gone_for.is_none(),
            has_alarms: !service.alarms.is_empty(),
            has_live_rollout: service
                .rollout
                .as_ref()
                .is_some_and(|rollout| !rollout.has_ended()),
            has_requests: service.totals.is_some_and(|totals| totals.requests > 0),
            has_callers: service.callers > 0,
        }
    }
}

impl<'a> RequestsByGroup<'a> {
    /// Indexes the rows that `rows` selects from each service.
    fn new(
        services: &'a [ServiceLoadTotals],
        rows: fn(&ServiceLoadTotals) -> &[LoadTotals],
    ) -> RequestsByGroup<'a> {
        let mut by_group = HashMap::new();
        for service in services {
            for row in rows(service) {
                // Skip per-instance and per-identity rows, which are subsets of the group's row.
                let is_whole_group = row.instance_id.is_empty() && row.identity.is_empty();
                if is_whole_group && let Some(totals) = &row.totals {
                    by_group.insert((&*service.service, &*row.group), totals);
                }
            }
        }
        RequestsByGroup(by_group)
    }

    /// Returns a group's totals, or zeros if it has none. Exporting zeros matters because
    /// Prometheus misses a counter's first increase unless it has already scraped the series at 0.
    fn get(&self, service: &str, group: &str) -> RequestTotals {
        match self.0.get(&(service, group)) {
            Some(&totals) => totals.clone(),
            None => RequestTotals::default(),
        }
    }

    /// Returns the labels and totals for every group in `services`.
    fn with_labels(&self, services: &[&DescribeResponse]) -> Vec<GroupRequests> {
        groups(services)
            .map(|(service, group)| GroupRequests {
                labels: group_labels(service, group),
                totals: self.get(&service.service, &group.name),
            })
            .collect()
    }
}

/// Encodes each counter in `definitions`, with one series per group.
fn encode_group_counters(
    encoder: &mut DescriptorEncoder<'_>,
    definitions: &[Definition<RequestTotals, u64>],
    requests: &[GroupRequests],
) -> fmt::Result {
    for (name, help, value) in definitions {
        let values = requests
            .iter()
            .map(|group| (group.labels.clone(), value(&group.totals)));
        encode_counters(encoder, name, help, values)?;
    }
    Ok(())
}

/// Encodes a histogram for each group whose callers report latencies.
fn encode_latencies(
    encoder: &mut DescriptorEncoder<'_>,
    requests: &[GroupRequests],
) -> fmt::Result {
    let name = "group_request_duration_seconds";
    let help = "Time to response headers for successful requests, if callers report it";
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;

    for GroupRequests { labels, totals } in requests {
        if totals.latency_buckets.is_empty() {
            continue;
        }

        let buckets = merge_buckets(&totals.latency_buckets);
        let count = buckets
            .iter()
            .map(|(_, count)| *count)
            .fold(0, u64::wrapping_add);
        let sum_seconds = totals.latency_micros as f64 / 1e6;

        let mut series = family.encode_family(labels)?;
        series.encode_histogram::<NoLabelSet>(sum_seconds, count, &buckets, None)?;
    }
    Ok(())
}

fn encode_alarms_and_rollouts(
    encoder: &mut DescriptorEncoder<'_>,
    services: &[&DescribeResponse],
) -> fmt::Result {
    let mut alarms: BTreeMap<Labels, f64> = BTreeMap::new();
    let mut states = Vec::new();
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
            states.push((labels_with(vec![group, state]), 1.0));
        }
    }

    encode_gauges(
        encoder,
        "service_alarms",
        "Number of alarms firing for the service",
        alarms,
    )?;
    let help = "Always 1, labeled with the latest rollout's state. A finished rollout is reported until \
         the next route change";
    encode_gauges(encoder, "rollout_state", help, states)
}

/// Returns the services to export, and how many were omitted because of [`SERVICES_MAX`].
fn select_services(all: &[DescribeResponse]) -> (Vec<&DescribeResponse>, usize) {
    let mut services: Vec<_> = all.iter().collect();
    let omitted = services.len().saturating_sub(SERVICES_MAX);

    services.sort_by_key(|service| Reverse(Priority::new(service)));
    services.truncate(SERVICES_MAX);
    (services, omitted)
}

/// Iterates over the visible groups in `services`, each paired with its service.
fn groups<'a>(
    services: &[&'a DescribeResponse],
) -> impl Iterator<Item = (&'a DescribeResponse, &'a GroupStatus)> {
    services.iter().copied().flat_map(|service| {
        let visible = service.visible_groups();
        visible.into_iter().map(move |group| (service, group))
    })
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

/// Merges reported latency buckets into coarser histogram buckets, returning each one's upper bound
/// in seconds and its count.
fn merge_buckets(counts: &[u64]) -> Vec<(f64, u64)> {
    // Go one step past the last bound to produce the `+Inf` bucket.
    let end = BOUNDS_US.len() + BUCKETS_MERGED;

    let mut buckets = Vec::new();
    let mut first = 0;
    for last in (FIRST_BOUND..end).step_by(BUCKETS_MERGED) {
        let upper_bound = match BOUNDS_US.get(last) {
            Some(&micros) => micros as f64 / 1e6,
            None => f64::INFINITY,
        };
        let merged = counts.iter().take(last + 1).skip(first);
        buckets.push((upper_bound, merged.copied().fold(0, u64::wrapping_add)));
        first = last + 1;
    }
    buckets
}

fn encode_gauges(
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

fn encode_counters(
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use trimtab_proto::v1::{Alarm, Rollout, RolloutState, ServiceTotals};

    use super::*;

    #[test]
    fn service_with_traffic_outranks_deleted_and_idle_ones() {
        let with_rollout = |state: RolloutState| DescribeResponse {
            rollout: Some(Rollout {
                state: state.into(),
                ..Rollout::default()
            }),
            ..DescribeResponse::default()
        };
        let abandoned = DescribeResponse {
            gone_for: Some(crate::convert::duration(Duration::from_secs(60))),
            alarms: vec![Alarm::default()],
            ..with_rollout(RolloutState::Held)
        };
        let busy = DescribeResponse {
            service: "busy".to_owned(),
            totals: Some(ServiceTotals {
                requests: 1,
                ..ServiceTotals::default()
            }),
            ..DescribeResponse::default()
        };

        for crowd in [abandoned, with_rollout(RolloutState::Completed)] {
            let mut all = vec![crowd; SERVICES_MAX];
            all.push(busy.clone());

            let (selected, omitted) = select_services(&all);
            assert_eq!((selected[0].service.as_str(), omitted), ("busy", 1));
        }
    }
}
