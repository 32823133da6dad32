//! Registry health checks. Performs no I/O.

use std::collections::BTreeSet;

use trimtab_proto::v1::{Alarm, AlarmKind, Severity, StatusResponse};

use super::Check;

/// Fewest voters that can lose a replica and still have a quorum.
const VOTERS_RECOMMENDED: usize = 3;

pub(super) fn checks(status: &StatusResponse, uses_tls: bool) -> Vec<Check> {
    let mut checks = vec![
        check_replicas(status),
        check_tls(status, uses_tls),
        check_webhook(status),
    ];
    checks.extend(check_versions(status));

    // Each alarm replaces any passing check with the same name, so that the report doesn't
    // contradict itself.
    for alarm in &status.alarms {
        let firing = alarm_check(alarm_subject(alarm), alarm);
        checks.retain(|check| check.name != firing.name || check.result != super::Outcome::Passed);
        checks.push(firing);
    }

    checks.sort_by_key(|check| check.name);
    checks
}

/// Warns if the reachable replicas run different versions.
fn check_versions(status: &StatusResponse) -> Option<Check> {
    let versions: BTreeSet<&str> = status
        .replicas
        .iter()
        .filter(|replica| replica.reachable)
        .map(|replica| replica.version.as_str())
        .collect();
    if versions.len() < 2 {
        return None;
    }

    let names: Vec<&str> = versions.into_iter().collect();
    let message = format!(
        "the replicas are running different versions: {}",
        names.join(", ")
    );
    Some(Check::warning("versions", message, "Finish the upgrade"))
}

/// Converts an alarm to a warning or failed check, depending on its severity.
pub(super) fn alarm_check(name: &'static str, alarm: &Alarm) -> Check {
    let check = match alarm.severity() {
        Severity::Warning => Check::warning(name, alarm.problem(), alarm.next_step()),
        _ => Check::failed(name, alarm.problem(), alarm.next_step()),
    };
    Check {
        details: alarm.details.join(". "),
        ..check
    }
}

fn alarm_subject(alarm: &Alarm) -> &'static str {
    match alarm.kind() {
        AlarmKind::CertificateRenewalDue
        | AlarmKind::CertificateExpiring
        | AlarmKind::CertificateInvalid => "tls",
        AlarmKind::SourceStale => "sources",
        AlarmKind::WebhookFailing => "webhook",
        _ => "replicas",
    }
}

fn check_replicas(status: &StatusResponse) -> Check {
    let voters = status
        .replicas
        .iter()
        .filter(|replica| !replica.is_learner)
        .count();
    let reachable = status
        .replicas
        .iter()
        .filter(|replica| replica.reachable)
        .count();
    let summary = format!(
        "{reachable} of {} replicas are reachable",
        status.replicas.len()
    );

    if !status.has_quorum || reachable < status.replicas.len() {
        Check::failed(
            "replicas",
            summary,
            "To see which are down: trimtab cluster status",
        )
    } else if voters < VOTERS_RECOMMENDED {
        let message = format!("{summary}, but losing one would block all changes");
        Check::warning(
            "replicas",
            message,
            "Run three replicas in production; see `trimtab cluster add --help`",
        )
    } else {
        Check::passed(
            "replicas",
            format!("{summary}, and replica {} is the leader", status.leader_id),
        )
    }
}

fn check_tls(status: &StatusResponse, uses_tls: bool) -> Check {
    if status
        .replicas
        .iter()
        .any(|replica| replica.accepts_plaintext)
    {
        let message = "remote clients can connect over plaintext, with full permissions";
        Check::warning("tls", message, "See `trimtab cert --help`")
    } else if uses_tls {
        Check::passed("tls", "the replicas require TLS")
    } else {
        Check::passed("tls", "disabled, but only local clients can connect")
    }
}

fn check_webhook(status: &StatusResponse) -> Check {
    let reachable = || status.replicas.iter().filter(|replica| replica.reachable);
    let advice = "Start all replicas with --webhook-url-file";
    match reachable().find(|replica| !replica.has_webhook) {
        None => Check::passed(
            "webhook",
            "configured, with no failed deliveries. To test it: trimtab cluster test-webhook",
        ),
        Some(replica) if reachable().any(|other| other.has_webhook) => Check::failed(
            "webhook",
            format!(
                "not configured on replica {}, so no events are sent while it is the leader",
                replica.id
            ),
            advice,
        ),
        Some(_) => Check::warning(
            "webhook",
            "not configured, so nobody is notified of rollbacks or outages",
            advice,
        ),
    }
}
