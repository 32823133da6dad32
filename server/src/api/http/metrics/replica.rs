//! Replica-level metrics.

use std::sync::atomic::Ordering;

use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use trimtab_proto::v1::{Alarm, ReplicaRole, ReplicaStatus};

use crate::api::http::metrics::{Metrics, label};
use crate::monitor::cluster_status::{collect_alarms, local_status};

type Label = [(&'static str, &'static str); 1];

pub(super) async fn register(registry: &mut Registry, metrics: &Metrics) {
    let components = &metrics.components;
    let status = local_status(&components.monitor).await;
    register_status(registry, &status);
    register_clients(registry, metrics);
    register_alarms(registry, metrics, &status);

    let build = Family::<Label, Gauge>::default();
    build
        .get_or_create(&[("version", env!("CARGO_PKG_VERSION"))])
        .set(1);
    registry.register(
        "build_info",
        "Always 1, labeled with the replica's version",
        build,
    );

    let help = "Time to write and fsync a Raft log record";
    registry.register(
        "disk_sync_duration_seconds",
        help,
        components.cluster.raft.sync_times().histogram(),
    );
    let help = "Time from proposing a change to applying it on this replica";
    registry.register(
        "commit_duration_seconds",
        help,
        components.cluster.raft.commit_seconds(),
    );
    let help = "Instances removed because their lease expired";
    let expired = ConstCounter::new(components.monitor.timeline.expired_leases());
    registry.register("expired_leases", help, expired);
}

fn register_alarms(registry: &mut Registry, metrics: &Metrics, status: &ReplicaStatus) {
    let components = &metrics.components;
    let mut alarms = collect_alarms(&components.monitor, std::slice::from_ref(status));
    if let Some(cluster_status) = components.monitor.last_status() {
        let is_new = |alarm: &&Alarm| alarms.iter().all(|local| local.kind != alarm.kind);
        let new_alarms: Vec<Alarm> = cluster_status
            .alarms
            .iter()
            .filter(is_new)
            .cloned()
            .collect();
        alarms.extend(new_alarms);
    }

    let firing = Family::<[(&str, String); 2], Gauge>::default();
    for alarm in &alarms {
        let kind = label(alarm.kind().as_str_name(), "ALARM_KIND_");
        let severity = label(alarm.severity().as_str_name(), "SEVERITY_");
        firing
            .get_or_create(&[("kind", kind), ("severity", severity)])
            .inc();
    }
    let help = "Number of firing registry alarms known to this replica";
    registry.register("alarms", help, firing);
}

fn register_status(registry: &mut Registry, status: &ReplicaStatus) {
    let is_leader = status.role() == ReplicaRole::Leader;
    let delayed_removals = status
        .mass_expiries
        .iter()
        .map(|mass_expiry| u64::from(mass_expiry.delayed));
    for (name, help, value) in [
        (
            "is_leader",
            "Whether this replica is the leader",
            u64::from(is_leader),
        ),
        (
            "caught_up",
            "Whether this replica has caught up since it started",
            status.caught_up.into(),
        ),
        (
            "halted",
            "Whether this replica has stopped participating in Raft because its disk is failing \
             or full",
            (!status.halted.is_empty()).into(),
        ),
        (
            "raft_term",
            "Current Raft term, which increases with each election",
            status.term,
        ),
        (
            "raft_commit_index",
            "Index of the last committed log entry",
            status.commit_index,
        ),
        (
            "raft_applied_index",
            "Index of the last applied log entry, which is the latest revision this replica serves",
            status.applied_index,
        ),
        (
            "services",
            "Number of registered services",
            status.services.into(),
        ),
        (
            "instances",
            "Number of registered instances",
            status.instances.into(),
        ),
        (
            "suspect_instances",
            "Instances that have stopped sending keepalives but have not been removed yet",
            status.suspect,
        ),
        (
            "delayed_removals",
            "Removals delayed by mass-expiry protection",
            delayed_removals.sum(),
        ),
        (
            "keepalive_streams",
            "Open keepalive streams on this replica",
            status.keepalive_streams.into(),
        ),
        (
            "connections",
            "Open connections from callers, instances and other replicas",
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
            "plaintext_enabled",
            "Whether remote clients can connect without TLS, which grants them every permission",
            status.accepts_plaintext.into(),
        ),
    ] {
        registry.register(name, help, gauge(value));
    }

    if let Some(free) = status.disk_free_bytes {
        let help = "Free space on the data directory's disk";
        registry.register("disk_free_bytes", help, gauge(free));
    }

    if let Some(certificates) = &status.certificates {
        let expirations = Family::<Label, Gauge>::default();
        for (owner, at) in [
            ("replica", certificates.expires_at),
            ("ca", certificates.ca_expires_at),
        ] {
            expirations
                .get_or_create(&[("certificate", owner)])
                .set(saturating_i64(at));
        }
        let help = "Expiration time of the replica and CA certificates, in Unix seconds";
        registry.register(
            "certificate_expiration_timestamp_seconds",
            help,
            expirations,
        );

        let clients = certificates.clients.iter();
        let connections = clients.map(|client| u64::from(client.connections)).sum();
        let help = "Connections whose client certificate expires soon, plus identities rejected for an \
             expired certificate";
        registry.register("expiring_client_certificates", help, gauge(connections));
    }
}

fn register_clients(registry: &mut Registry, metrics: &Metrics) {
    let components = &metrics.components;
    let caller_stats = components.callers.connected.caller_stats();
    let help = "xDS callers that rejected the last response and are using an older one";
    registry.register("xds_nacking_callers", help, gauge(caller_stats.nacking));

    let callers = Family::<Label, Gauge>::default();
    // Export 0 for protocols with no callers, so that their series always exist.
    for protocol in ["trimtab", "xds", "dns", "eureka"] {
        let count = caller_stats
            .by_protocol
            .get(protocol)
            .copied()
            .unwrap_or_default();
        let gauge = callers.get_or_create(&[("protocol", protocol)]);
        gauge.set(saturating_i64(count));
    }
    let help = "Connected callers by protocol; all DNS resolvers count as one";
    registry.register("callers", help, callers);

    let help = "Responses rejected by xDS callers";
    registry.register("xds_nacks", help, ConstCounter::new(caller_stats.nacks));
    registry.register(
        "dns_responses",
        "DNS responses sent",
        components.callers.dns_responses.clone(),
    );
    let help = "Requests rejected and connections closed by this replica";
    registry.register(
        "rejections",
        help,
        metrics.components.net.admission.rejections.0.clone(),
    );

    let dropped = Family::<Label, Counter>::default();
    for (output, count) in [
        ("log", metrics.dropped_log_lines.load(Ordering::Relaxed)),
        ("audit", components.net.audit.dropped_lines()),
    ] {
        dropped.get_or_create(&[("output", output)]).inc_by(count);
    }
    let help = "Lines dropped from the log or audit file";
    registry.register("dropped_lines", help, dropped);

    let failures = components
        .monitor
        .webhook
        .as_ref()
        .map(|sender| sender.failures.clone());
    let help = "Failed webhook requests";
    registry.register("webhook_failures", help, failures.unwrap_or_default());
    metrics.components.net.admission.requests.register(registry);
}

fn gauge(value: u64) -> ConstGauge {
    ConstGauge::new(saturating_i64(value))
}

fn saturating_i64(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
