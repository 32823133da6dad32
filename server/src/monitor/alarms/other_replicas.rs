//! Asks all replicas for the alarms about services that only they know.

use trimtab_proto::internal::v1::{AlarmsRequest, AlarmsResponse};
use trimtab_proto::v1::Severity;
use trimtab_registry::name::ServiceName;

use crate::monitor::Monitor;
use crate::monitor::alarms::{certificates, mass_expiry, sources};
use crate::monitor::sources::statuses;
use crate::raft::transport::query::ASK_TIMEOUT;

/// The answer of this replica.
pub(crate) fn answer(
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
        stale_sources: statuses(monitor, sources::is_silent),
    }
}

/// The answers of all replicas that answer, merged.
pub(crate) async fn collect(
    monitor: &Monitor,
    services: &[ServiceName],
    with_certificates: bool,
) -> AlarmsResponse {
    let request = AlarmsRequest {
        services: services.iter().map(ToString::to_string).collect(),
        with_certificates,
    };
    let answers = monitor.cluster.peers.ask_all(ASK_TIMEOUT, &request).await;

    let mut merged = answer(monitor, services, with_certificates);
    for answer in answers.into_iter().filter_map(|(_, answer)| answer) {
        merged.mass_expiries.extend(answer.mass_expiries);
        merged.stale_sources.extend(answer.stale_sources);
        merged.certificate_severity = merged.certificate_severity.max(answer.certificate_severity);
    }
    merged
}
