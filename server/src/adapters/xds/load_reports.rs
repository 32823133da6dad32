//! The xDS load reporting service (LRS).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::Stream;
use tonic::{Status, Streaming};
use trimtab_load::dependencies::Source;
use trimtab_proto::xds::load_stats::v3::{LoadStatsRequest, LoadStatsResponse};
use trimtab_tls::Identity;

use super::load_reader::LoadReader;
use super::session::SharedState;
use crate::adapters::xds::node_info::ClientInfo;
use crate::auth::client_connection::ClientConnection;
use crate::callers::connected::ConnectionId;
use crate::callers::reports::report_limit::{REPORT_INTERVAL, ReportLimit};
use crate::convert;

/// Maximum number of clusters in one load report.
const CLUSTERS_MAX: usize = 16_384;

/// A client's load reporting stream. The server sends a single response, which configures
/// reporting.
#[derive(Debug)]
pub(super) struct LoadReports {
    shared: SharedState,
    client: Arc<ClientConnection>,
    requests: Streaming<LoadStatsRequest>,
    /// Set after the first request.
    reporter: Option<Reporter>,
    report_limit: ReportLimit,
}

#[derive(Debug)]
struct Reporter {
    connection: ConnectionId,
    reader: LoadReader,
    source: Source,
}

impl Drop for LoadReports {
    fn drop(&mut self) {
        if let Some(reporter) = &self.reporter {
            let now = self.shared.started.elapsed();
            self.shared
                .callers
                .mark_broken(now, reporter.connection, self.client.identity());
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
            reporter: None,
            report_limit: ReportLimit::default(),
        }
    }

    /// Records a load report. Clients omit clusters that had no traffic.
    fn record_report(&mut self, now: Duration, request: &LoadStatsRequest) -> Result<(), Status> {
        if request.cluster_stats.len() > CLUSTERS_MAX {
            return Err(Status::invalid_argument(format!(
                "load report exceeds the limit of {CLUSTERS_MAX} clusters"
            )));
        }

        let shared = &self.shared;
        let reporter = match &mut self.reporter {
            Some(reporter) => reporter,
            none => none.insert(Reporter::connect(shared, &self.client, request)?),
        };

        let latest = |service: &_| shared.views.latest(service);
        let report = reporter.reader.read(&request.cluster_stats, latest);
        let identity = self.client.identity().map(Identity::as_str);

        let caller = self.client.caller_name(&reporter.source);
        shared
            .reports
            .record_dependencies(now, caller, &reporter.source, &report.loads);
        shared.reports.record_caller(now, caller, &report.loads);
        shared.reports.record_report(now, identity, report.loads);
        shared
            .callers
            .replace_in_flight(reporter.connection, report.in_flight);

        Ok(())
    }
}

impl Stream for LoadReports {
    type Item = Result<LoadStatsResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(report) = ready!(Pin::new(&mut self.requests).poll_next(context)?) else {
            return Poll::Ready(None);
        };

        let now = self.shared.started.elapsed();
        if !self.report_limit.try_acquire(now) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }

        let is_first = self.reporter.is_none();
        if let Err(status) = self.record_report(now, &report) {
            return Poll::Ready(Some(Err(status)));
        }

        if is_first {
            return Poll::Ready(Some(Ok(LoadStatsResponse {
                load_reporting_interval: Some(convert::duration(REPORT_INTERVAL)),
                send_all_clusters: true,
            })));
        }

        // Yield to other tasks before reading the next report.
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

impl Reporter {
    /// Registers the client after its first report.
    fn connect(
        shared: &SharedState,
        connection: &ClientConnection,
        report: &LoadStatsRequest,
    ) -> Result<Reporter, Status> {
        let client = ClientInfo::from_node(report.node.clone().unwrap_or_default())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;

        // Node IDs aren't necessarily unique, so add a random suffix.
        let id = format!("{}#{:08x}", client.name, rand::random::<u32>());
        let name = connection.qualified_id(&client.name);
        Ok(Reporter {
            reader: LoadReader::new(&client),
            source: connection.source_of_requests(&client.part_of),
            connection: shared.callers.connect_reporter(id, name),
        })
    }
}
