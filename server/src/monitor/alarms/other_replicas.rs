//! Collects unreplicated alarm state from every replica.

use trimtab_proto::internal::v1::{AlarmsRequest, AlarmsResponse};
use trimtab_proto::v1::Severity;
use trimtab_registry::name::ServiceName;

use crate::monitor::Monitor;
use crate::monitor::alarms::{certificates, mass_expiry, sources};
use crate::monitor::sources::statuses;
use crate::raft::transport::query::QUERY_TIMEOUT;

/// Returns this replica's mass expiries, stale sources and certificate alarm severity.
pub(crate) fn local_alarms(
    monitor: &Monitor,
    services: &[ServiceName],
    with_certificates: bool,
) -> AlarmsResponse {
    AlarmsResponse {
        mass_expiries: mass_expiry::delayed_removals_in(monitor, services),
        certificate_severity: if with_certificates {
            certificates::highest_severity(monitor).into()
        } else {
            Severity::Unspecified.into()
        },
        stale_sources: statuses(monitor, sources::is_stale),
    }
}

/// Queries every replica and merges the responses, skipping replicas that don't respond.
pub(crate) async fn collect(
    monitor: &Monitor,
    services: &[ServiceName],
    with_certificates: bool,
) -> AlarmsResponse {
    let request = AlarmsRequest {
        services: services.iter().map(ToString::to_string).collect(),
        with_certificates,
    };
    let responses = monitor
        .cluster
        .peers
        .query_all(QUERY_TIMEOUT, &request)
        .await;

    let mut merged = local_alarms(monitor, services, with_certificates);
    for response in responses.into_iter().filter_map(|(_, response)| response) {
        merged.mass_expiries.extend(response.mass_expiries);
        merged.stale_sources.extend(response.stale_sources);
        merged.certificate_severity = merged
            .certificate_severity
            .max(response.certificate_severity);
    }
    merged
}
