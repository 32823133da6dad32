//! Interprets load reports (LRS) from xDS clients.

use std::sync::Arc;
use std::time::Duration;

use trimtab_load::load::Load;
use trimtab_proto::xds::load_stats::v3::{ClusterStats, UpstreamLocalityStats};
use trimtab_registry::name::ServiceName;

use super::node_info::ClientInfo;
use super::report::{Report, Target};
use crate::callers::reports::convert::time_in_flight;
use crate::callers::views::encoded_view::Published;

/// How to interpret a client's load reports.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum LoadReader {
    /// gRPC clients count every status other than OK as an error.
    Grpc,
    /// Envoy counts an attempt as an error if it gets a 5xx status or no response.
    Envoy,
    /// This Envoy exports its request and error counts over OTLP, so only use what those lack.
    Supplement,
}

impl LoadReader {
    pub(super) fn new(client: &ClientInfo) -> LoadReader {
        match (client.is_envoy(), client.edge.exports_requests) {
            (false, _) => LoadReader::Grpc,
            (true, false) => LoadReader::Envoy,
            (true, true) => LoadReader::Supplement,
        }
    }

    pub(super) fn read(
        self,
        clusters: &[ClusterStats],
        latest: impl Fn(&ServiceName) -> Arc<Published>,
    ) -> Report {
        let mut report = Report::default();
        for cluster in clusters {
            let find = |region: &str| Target::find(&cluster.cluster_name, region, &latest);
            if self != LoadReader::Supplement
                && cluster.total_dropped_requests > 0
                && let Some(target) = find("")
            {
                report.add_dropped(&target, cluster.total_dropped_requests);
            }

            for stats in &cluster.upstream_locality_stats {
                let (region, sub_zone) = match &stats.locality {
                    Some(locality) => (&*locality.region, &*locality.sub_zone),
                    None => ("", ""),
                };
                if let Some(target) = find(region) {
                    report.add_requests(&target, sub_zone, self.load(stats));
                    report.add_in_flight(&target, stats.total_requests_in_progress);
                    if self == LoadReader::Supplement && !target.exports_all_instance_requests() {
                        let answered = Load {
                            requests: stats.total_successful_requests,
                            ..Load::default()
                        };
                        report.add_to_instance(&target, sub_zone, answered);
                    }
                }
            }
        }

        report
    }

    fn load(self, stats: &UpstreamLocalityStats) -> Load {
        let errors = stats.total_error_requests;
        let requests = errors.saturating_add(stats.total_successful_requests);
        let activity = Load {
            time_in_flight: time_in_flight(stats.total_requests_in_progress),
            last_request_age: (requests > 0).then_some(Duration::ZERO),
            ..Load::default()
        };
        if self == LoadReader::Supplement {
            return activity;
        }

        Load {
            requests,
            errors,
            ambiguous_errors: if self == LoadReader::Grpc { errors } else { 0 },
            ..activity
        }
    }
}
