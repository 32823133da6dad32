//! Serves the replica's metrics to Prometheus.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Router;
use axum::http::HeaderName;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use prometheus_client::encoding::text;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::time::sleep;
use tonic::service::Routes;
use tracing::info;
use trimtab_proto::v1::{Alarm, ReplicaRole, ReplicaStatus};

use crate::admin::cluster_status::{alarms_of, own_status};
use crate::admission::refusal::Refusals;
use crate::callers::connected::CallerStats;
use crate::net::listener::Acceptor;
use crate::net::port::Port;
use crate::replica::context::{Context, ResponseCounts};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// A stopping replica waits for open requests at most this time.
const STOP_WITHIN: Duration = Duration::from_secs(2);

type Label = [(&'static str, &'static str); 1];

/// Serves `/metrics` until the replica stops.
pub async fn serve(
    listener: TcpListener,
    address: SocketAddr,
    acceptor: Acceptor,
    context: Context,
    dropped_log_lines: Arc<AtomicU64>,
) {
    let stop = context.stop.clone();
    let refusals = acceptor.admission.refusals.clone();
    let handler =
        get(move || respond(context, refusals, dropped_log_lines.load(Ordering::Relaxed)));
    info!(%address, "serving metrics");
    let routes = Routes::from(Router::new().route("/metrics", handler));
    let served = acceptor.serve(
        listener,
        Port::Metrics,
        routes,
        Handle::current(),
        stop.clone(),
    );
    let has_stopped = async {
        stop.cancelled().await;
        sleep(STOP_WITHIN).await;
    };
    tokio::select! {
        () = served => {}
        () = has_stopped => {}
    }
}

async fn respond(
    context: Context,
    refusals: Refusals,
    dropped_log_lines: u64,
) -> ([(HeaderName, &'static str); 1], String) {
    let status = own_status(&context).await;
    let caller_stats = context.callers.caller_stats();
    let dropped_lines = [
        ("log", dropped_log_lines),
        ("audit", context.audit.dropped_lines()),
    ];
    let encoded = exposition(
        &status,
        &alarms_of(&context, std::slice::from_ref(&status)),
        &caller_stats,
        &context.dns_responses,
        &refusals,
        &dropped_lines,
    );
    ([(CONTENT_TYPE, OPEN_METRICS)], encoded)
}

/// Encodes the state of a replica as OpenMetrics text.
fn exposition(
    status: &ReplicaStatus,
    alarms: &[Alarm],
    caller_stats: &CallerStats,
    dns_responses: &ResponseCounts,
    refusals: &Refusals,
    dropped_lines: &[(&'static str, u64)],
) -> String {
    let mut registry = Registry::with_prefix("trimtab");
    let leads = status.role() == ReplicaRole::Leader;
    let free = status.disk_free_bytes;
    let held = status
        .mass_expiries
        .iter()
        .map(|mass_expiry| u64::from(mass_expiry.delayed));
    for (name, help, value) in [
        ("leads", "1 on the leader", u64::from(leads)),
        (
            "caught_up",
            "1 after the replica has caught up since its start",
            status.caught_up.into(),
        ),
        (
            "halted",
            "1 while its disk fails or is full, and it takes no part in Raft",
            (!status.halted.is_empty()).into(),
        ),
        (
            "term",
            "Raft term, which increases with each election",
            status.term,
        ),
        (
            "commit_index",
            "Last committed log position",
            status.commit_index,
        ),
        (
            "applied_index",
            "Last applied log position: the newest revision that it serves",
            status.applied_index,
        ),
        ("services", "Services registered", status.services.into()),
        ("instances", "Instances registered", status.instances.into()),
        (
            "suspect_instances",
            "Instances that stopped their keepalives and are not removed yet",
            status.suspect,
        ),
        (
            "delayed_removals",
            "Removals delayed by mass-expiry protection",
            held.sum(),
        ),
        (
            "keepalive_streams",
            "Processes that send keepalives to this replica",
            status.keepalive_streams.into(),
        ),
        (
            "connections",
            "Open connections of callers, instances and other replicas",
            status.connections,
        ),
        (
            "connections_max",
            "Maximum number of connections",
            status.connections_max,
        ),
        (
            "data_bytes",
            "Size of the log and snapshot files",
            status.data_bytes,
        ),
        (
            "plain_text",
            "1 if other machines can connect without TLS, and then have all rights",
            status.accepts_plain_text.into(),
        ),
        (
            "refusing_callers",
            "xDS callers that rejected the last response and use an older one",
            caller_stats.refusing,
        ),
    ] {
        registry.register(name, help, gauge(value));
    }
    if let Some(free) = free {
        let help = "Free space on the disk with the data";
        registry.register("disk_free_bytes", help, gauge(free));
    }
    if let Some(certificates) = &status.certificates {
        let ends = Family::<Label, Gauge>::default();
        for (of, at) in [("replica", certificates.ends), ("ca", certificates.ca_ends)] {
            ends.get_or_create(&[("of", of)]).set(signed(at));
        }
        let help = "When the certificate of the replica and its CA end, in seconds since 1970";
        registry.register("certificate_ends_seconds", help, ends);
        let clients = certificates.clients.iter();
        let connections = clients.map(|client| u64::from(client.connections)).sum();
        let help = "Connections of clients whose certificate ends soon, and identities that are refused because it has expired";
        registry.register("ending_certificates", help, gauge(connections));
    }
    let callers = Family::<Label, Gauge>::default();
    for (protocol, count) in [
        ("trimtab", caller_stats.clients),
        ("xds", caller_stats.xds),
        ("dns", caller_stats.dns),
    ] {
        let gauge = callers.get_or_create(&[("protocol", protocol)]);
        gauge.set(signed(count));
    }
    let help = "Connected callers by protocol; all DNS resolvers count as one";
    registry.register("callers", help, callers);
    let help = "Responses that xDS callers rejected";
    registry.register("refusals", help, ConstCounter::new(caller_stats.refusals));
    registry.register("dns_answers", "Answers by DNS", dns_responses.clone());
    let help = "Requests that the replica refused, and connections that it closed";
    registry.register("refused", help, refusals.0.clone());
    let dropped = Family::<Label, Counter>::default();
    for &(output, count) in dropped_lines {
        dropped.get_or_create(&[("output", output)]).inc_by(count);
    }
    let help = "Lines that were not written to the log or the audit file";
    registry.register("dropped_lines", help, dropped);
    let raised = Family::<[(&str, String); 2], Gauge>::default();
    for alarm in alarms {
        let kind = label(alarm.kind().as_str_name(), "ALARM_KIND_");
        let severity = label(alarm.severity().as_str_name(), "SEVERITY_");
        raised
            .get_or_create(&[("kind", kind), ("severity", severity)])
            .inc();
    }
    let help = "Alarms about the registry that this replica has without asking other replicas";
    registry.register("alarms", help, raised);
    let mut encoded = String::new();
    // Writing to a string does not fail.
    let _ = text::encode(&mut encoded, &registry);
    encoded
}

/// The name of an enum value, as in JSON.
fn label(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_ascii_lowercase()
}

fn gauge(value: u64) -> Gauge {
    let gauge = Gauge::default();
    gauge.set(signed(value));
    gauge
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use trimtab_proto::v1::{AlarmKind, CertificateStatus, Severity};

    use super::*;

    #[test]
    fn metrics_for_alarms_are_exported() {
        let status = ReplicaStatus {
            role: ReplicaRole::Leader.into(),
            halted: "no room".to_owned(),
            certificates: Some(CertificateStatus {
                ends: 1_798_074_000,
                ..CertificateStatus::default()
            }),
            applied_index: 8_812,
            ..ReplicaStatus::default()
        };
        let caller_stats = CallerStats {
            clients: 3,
            xds: 2,
            dns: 1,
            refusing: 1,
            refusals: 5,
        };
        let answers = ResponseCounts::default();
        answers.get_or_create(&[("outcome", "answered")]).inc();
        let alarm = Alarm {
            kind: AlarmKind::ReplicaHalted.into(),
            severity: Severity::Error.into(),
            ..Alarm::default()
        };
        let encoded = exposition(
            &status,
            &[alarm],
            &caller_stats,
            &answers,
            &Refusals::default(),
            &[("log", 7)],
        );
        for line in [
            "trimtab_leads 1",
            "trimtab_caught_up 0",
            "trimtab_halted 1",
            "trimtab_alarms{kind=\"replica_halted\",severity=\"error\"} 1",
            "trimtab_applied_index 8812",
            "trimtab_plain_text 0",
            "trimtab_certificate_ends_seconds{of=\"replica\"} 1798074000",
            "trimtab_ending_certificates 0",
            "trimtab_refusing_callers 1",
            "trimtab_refusals_total 5",
            "trimtab_dropped_lines_total{output=\"log\"} 7",
            "trimtab_callers{protocol=\"xds\"} 2",
            "trimtab_dns_answers_total{outcome=\"answered\"} 1",
        ] {
            assert!(
                encoded.lines().any(|encoded_line| encoded_line == line),
                "no {line} in\n{encoded}"
            );
        }
        assert!(!encoded.contains("disk_free"), "not known here");
        assert!(encoded.ends_with("# EOF\n"));
    }
}
