//! Receives the load reports of xDS clients.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::Stream;
use tonic::{Status, Streaming};
use trimtab_proto::xds::load_stats::v3::{
    LoadStatsRequest, LoadStatsResponse, UpstreamLocalityStats,
};
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_tls::Identity;

use super::names;
use super::session::SharedState;
use crate::api::xds::node_info::ClientInfo;
use crate::auth::client_connection::ClientConnection;
use crate::callers::connected::ConnectionId;
use crate::callers::connected::in_flight::CallsByGroup;
use crate::convert;
use crate::load::group_load::Load;
use crate::load::report_limit::ReportLimit;

/// Interval of load reports, as in the client crate.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

const CLUSTERS_MAX: usize = 16_384;

/// Load reporting stream of one client. The only response configures the reports.
#[derive(Debug)]
pub(super) struct LoadReports {
    shared: SharedState,
    client: Arc<ClientConnection>,
    requests: Streaming<LoadStatsRequest>,
    /// Set after the first request.
    connection: Option<ConnectionId>,
    report_limit: ReportLimit,
}

impl Drop for LoadReports {
    fn drop(&mut self) {
        if let Some(connection) = self.connection {
            let now = self.shared.started.elapsed();
            self.shared
                .callers
                .broke(now, connection, self.client.identity());
        }
    }
}

impl LoadReports {
    pub(super) fn new(
        shared: SharedState,
        client: Arc<ClientConnection>,
        requests: Streaming<LoadStatsRequest>,
    ) -> LoadReports {
        LoadReports {
            shared,
            client,
            requests,
            connection: None,
            report_limit: ReportLimit::default(),
        }
    }
}

impl Stream for LoadReports {
    type Item = Result<LoadStatsResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(report) = ready!(Pin::new(&mut self.requests).poll_next(context)?) else {
            return Poll::Ready(None);
        };
        let now = self.shared.started.elapsed();
        if !self.report_limit.allows(now) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let known = self.connection;
        let taken = known.map_or_else(|| connect(&self.shared, &self.client, &report), Ok);
        let taken = taken.and_then(|connection| {
            self.connection = Some(connection);
            let identity = self.client.identity().map(Identity::as_str);
            take(&self.shared, connection, identity, &report)
        });
        if let Err(refused) = taken {
            return Poll::Ready(Some(Err(refused)));
        }
        if known.is_none() {
            return Poll::Ready(Some(Ok(LoadStatsResponse {
                load_reporting_interval: Some(convert::duration(REPORT_INTERVAL)),
                send_all_clusters: true,
            })));
        }
        // Other tasks run before the next report.
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

/// Registers the client after its first report.
fn connect(
    shared: &SharedState,
    connection: &ClientConnection,
    report: &LoadStatsRequest,
) -> Result<ConnectionId, Status> {
    let client = ClientInfo::of(report.node.clone().unwrap_or_default());
    let client = client.map_err(|error| Status::invalid_argument(error.to_string()))?;
    // Several processes can have the same node id.
    let id = format!("{}#{:08x}", client.name, rand::random::<u32>());
    let callers = &shared.callers;
    let name = connection.own_id(&client.name);
    Ok(callers.connect_reporter(id, name, client.kind))
}

/// Adds a report to the load. Clients omit clusters without calls.
fn take(
    shared: &SharedState,
    connection: ConnectionId,
    identity: Option<&str>,
    report: &LoadStatsRequest,
) -> Result<(), Status> {
    if report.cluster_stats.len() > CLUSTERS_MAX {
        return Err(Status::invalid_argument(format!(
            "a load report has at most {CLUSTERS_MAX} clusters"
        )));
    }
    let mut loads: HashMap<(ServiceName, GroupName), Load> = HashMap::new();
    let mut in_flight = CallsByGroup::new();
    for stats in &report.cluster_stats {
        let Some((service, routed)) = names::group(&stats.cluster_name) else {
            continue;
        };
        let latest = shared.views.latest(&service);
        for calls in &stats.upstream_locality_stats {
            let group = answered_by(calls).unwrap_or_else(|| routed.clone());
            // Ignore unknown groups, so that a client cannot make this replica store names without
            // bound.
            if !latest.has_group(&group) {
                continue;
            }
            // Calls to `GROUP.SERVICE` count for the service.
            let service = latest.group_of().unwrap_or(&service);
            let key = (service.clone(), group);
            if calls.total_requests_in_progress > 0 {
                let sum = in_flight.entry(key.clone()).or_default();
                *sum = sum.saturating_add(calls.total_requests_in_progress);
            }
            add(loads.entry(key).or_default(), calls);
        }
    }
    let now = shared.started.elapsed();
    let loads = loads.into_iter().filter(|(_, load)| load.calls > 0);
    let loads = loads.map(|((service, group), load)| (service, Some(group), load));
    shared.reports.report(now, identity, loads);
    shared.callers.replace_in_flight(connection, in_flight);
    Ok(())
}

/// The group that answered. It differs from the cluster's group after a fallback.
fn answered_by(calls: &UpstreamLocalityStats) -> Option<GroupName> {
    GroupName::parse(&calls.locality.as_ref()?.region).ok()
}

/// Adds the calls to one locality. xDS load reports have no latencies.
fn add(load: &mut Load, calls: &UpstreamLocalityStats) {
    let errors = calls.total_error_requests;
    let ended = errors.saturating_add(calls.total_successful_requests);
    load.calls = load.calls.saturating_add(ended);
    load.errors = load.errors.saturating_add(errors);
    load.last_call_age = (load.calls > 0).then_some(Duration::ZERO);
}

#[cfg(test)]
mod tests {
    use trimtab_proto::xds::load_stats::v3::Locality;

    use super::*;

    fn calls(region: &str, succeeded: u64, failed: u64) -> UpstreamLocalityStats {
        UpstreamLocalityStats {
            locality: Some(Locality {
                region: region.to_owned(),
            }),
            total_successful_requests: succeeded,
            total_error_requests: failed,
            ..UpstreamLocalityStats::default()
        }
    }

    #[test]
    fn calls_of_all_localities_are_added() {
        let mut load = Load::default();
        add(&mut load, &calls("v1", 0, 0));
        assert_eq!(load.last_call_age, None);
        add(&mut load, &calls("v1", 10, 1));
        add(&mut load, &calls("v1", 5, 0));
        assert_eq!((load.calls, load.errors), (16, 1));
        add(&mut load, &calls("v1", u64::MAX, u64::MAX));
        assert_eq!(load.calls, u64::MAX);
    }

    #[test]
    fn calls_that_fell_back_count_for_the_group_that_answered() {
        let group = |region| answered_by(&calls(region, 1, 0)).map(|name| name.to_string());
        assert_eq!(group("v2").as_deref(), Some("v2"));
        assert_eq!(group(""), None);
    }
}
