//! Alarms about certificates that end soon, files that cannot be used, and connections without TLS.

use std::time::{Duration, SystemTime};

use humantime::format_rfc3339_seconds;
use trimtab_proto::v1::Action;
use trimtab_proto::v1::{Alarm, AlarmKind, ExpiringCertificate, ReplicaStatus, Severity};
use trimtab_registry::timestamp::Timestamp;
use trimtab_tls::credentials::{self, CA_FILE};
use trimtab_tls::{Role, RoleMapping};

use super::{alarm, command, replica_alarm};
use crate::auth::access::issue_command;
use crate::convert;
use crate::monitor::Monitor;
use crate::monitor::certificates;

/// Maximum number of alarms about clients.
const LISTED_MAX: usize = 10;

const DAY: u64 = 86_400;

/// The last second that can be shown: the end of the year 9999.
const TIMESTAMP_MAX: u64 = 253_402_300_799;

/// An alarm about a certificate that was not renewed becomes critical this many seconds before the
/// certificate ends.
const CRITICAL_SECONDS: u64 = 7 * DAY;

/// The highest severity of the alarms about the certificates of this replica and of its clients.
pub(crate) fn highest_severity(monitor: &Monitor) -> Severity {
    let now = credentials::now();
    let status = certificates::status(monitor);
    let clients = status.iter().flat_map(|status| &status.clients);
    clients
        .map(|client| client_alarm(client, now))
        .chain(file_alarms(monitor))
        .map(|alarm| alarm.severity())
        .max()
        .unwrap_or_default()
}

/// Stands for all alarms about certificates in a response about services.
pub(in crate::monitor) fn summary(highest: Severity) -> Option<Alarm> {
    let (kind, message) = match highest {
        Severity::Unspecified => return None,
        Severity::Warning | Severity::Error => (
            AlarmKind::CertificateRenewalDue,
            "certificates must be replaced",
        ),
        Severity::Critical => (
            AlarmKind::CertificateExpiring,
            "certificates must be replaced now: they end within 7 days, or have ended",
        ),
    };
    Some(Alarm {
        advice: "To see which".to_owned(),
        action: command("trimtab cluster status"),
        ..alarm(kind, message)
    })
}

/// The kind of the alarm about a certificate that is due for renewal.
fn expiry_alarm_kind(expiry: u64, now: u64) -> AlarmKind {
    if expiry < now.saturating_add(CRITICAL_SECONDS) {
        AlarmKind::CertificateExpiring
    } else {
        AlarmKind::CertificateRenewalDue
    }
}

/// Alarms about the certificate files of this replica.
pub(crate) fn file_alarms(monitor: &Monitor) -> Vec<Alarm> {
    let Some(tls) = monitor.net.tls.as_deref() else {
        return Vec::new();
    };
    let id = monitor.cluster.id;
    let now = credentials::now();
    let loaded = tls.credentials.current();
    let directory = tls.credentials.directory().display();
    let certificate = loaded.certificate();

    let replace = format!("Replace the files in {directory}");
    let due = |due_at: u64, expiry: u64, message: String| Alarm {
        since: Some(convert::timestamp(Timestamp::from_secs(due_at))),
        ..replica_alarm(id, expiry_alarm_kind(expiry, now), message)
    };

    let mut alarms = Vec::new();
    if let Some(error) = tls.credentials.problem() {
        let message = format!(
            "replica {id} cannot use its new certificate files, and uses the earlier ones: {error}"
        );
        alarms.push(replica_alarm(id, AlarmKind::CertificateInvalid, message));
    }

    let role = tls.roles.role(loaded.identity());
    let matches_replica = match role {
        Some(Role::Replica(cert_id)) => cert_id.is_none_or(|cert_id| cert_id == id.0),
        _ => false,
    };
    if !matches_replica {
        let message = format!(
            "the certificate in {directory} belongs to {}, not to replica {id}: other replicas \
             refuse it",
            certificate.identity
        );
        alarms.push(Alarm {
            advice: replace.clone(),
            action: command(issue_command(&Role::Replica(Some(id.0)))),
            ..replica_alarm(id, AlarmKind::CertificateInvalid, message)
        });
    }

    if now >= certificate.renewal_due() {
        let expiry = format_expiry(certificate.not_after, now);
        let message = format!("the certificate of replica {id} {expiry}");
        alarms.push(Alarm {
            advice: replace,
            action: issue(certificate.identity.as_str()),
            ..due(certificate.renewal_due(), certificate.not_after, message)
        });
    }

    if now >= loaded.ca_renewal_due() {
        let expiry = format_expiry(loaded.ca_not_after(), now);
        let message = format!("the CA of the certificate of replica {id} {expiry}");
        alarms.push(Alarm {
            advice: format!(
                "Add the next CA to the {CA_FILE} of all replicas and clients. Then replace the \
                 certificate in {directory} with one of that CA"
            ),
            ..due(loaded.ca_renewal_due(), loaded.ca_not_after(), message)
        });
    }
    alarms
}

/// Alarms about the clients of the replicas, ordered by the end of their certificates, and about
/// their TLS settings. `now` is in seconds since 1970.
pub(crate) fn cluster_alarms(replicas: &[ReplicaStatus], now: u64) -> Vec<Alarm> {
    let clients = certificates::expiring_clients(replicas);
    let listed = clients.iter().take(LISTED_MAX);
    let mut alarms: Vec<Alarm> = listed.map(|client| client_alarm(client, now)).collect();

    let more = clients.len() - alarms.len();
    if more > 0 {
        let message = format!("the certificates of {more} more identities end soon or have ended");
        alarms.push(Alarm {
            action: command("trimtab auth clients"),
            ..alarm(AlarmKind::CertificateRenewalDue, message)
        });
    }

    alarms.extend(ca_mismatch(replicas));
    alarms.extend(plaintext(replicas));
    alarms
}

fn client_alarm(client: &ExpiringCertificate, now: u64) -> Alarm {
    let identity = &client.identity;
    let expiry = format_expiry(client.expires_at, now);
    let build_alarm = |kind, message: String, advice: &str| Alarm {
        advice: advice.to_owned(),
        action: issue(identity),
        ..alarm(kind, message)
    };

    if client.rejected {
        let message = format!(
            "{identity} is refused: its certificate {expiry}, and the grace period is over"
        );
        return build_alarm(AlarmKind::CertificateExpiring, message, "Replace it");
    }

    if client.ca_expires_first {
        let message = format!("{identity} uses a certificate whose CA {expiry}");
        let advice = "Reissue it from the new CA before replicas stop trusting the old one";
        return build_alarm(expiry_alarm_kind(client.expires_at, now), message, advice);
    }

    if !client.served_by.is_empty() {
        let others = match client.connections.saturating_sub(1) {
            0 => String::new(),
            others => format!(", as do {others} more of {identity}"),
        };
        let instance = &client.served_by;
        let message = format!("instance {instance} serves a certificate that {expiry}{others}");
        let advice = "Reload or restart the program when its files are replaced";
        return build_alarm(expiry_alarm_kind(client.expires_at, now), message, advice);
    }

    let message = match client.connections {
        1 => format!("1 connection of {identity} uses a certificate that {expiry}"),
        count => format!("{count} connections of {identity} use a certificate that {expiry}"),
    };
    build_alarm(
        expiry_alarm_kind(client.expires_at, now),
        message,
        "Replace it",
    )
}

/// The alarm if two replicas trust different CAs. A replica that still trusts an old CA accepts
/// clients that the others refuse.
fn ca_mismatch(replicas: &[ReplicaStatus]) -> Option<Alarm> {
    let mut cas = replicas
        .iter()
        .filter_map(|replica| Some((replica.id, &replica.certificates.as_ref()?.ca_keys)))
        // A replica of an earlier version sends no keys, which must not count as a difference.
        .filter(|(_, keys)| !keys.is_empty());
    let (first, expected) = cas.next()?;
    let (other, _) = cas.find(|(_, keys)| *keys != expected)?;

    let message = format!("replicas {first} and {other} trust different CAs");
    Some(Alarm {
        advice: format!("Put the same {CA_FILE} into the --tls directory of all replicas"),
        ..alarm(AlarmKind::CertificateInvalid, message)
    })
}

fn plaintext(replicas: &[ReplicaStatus]) -> Option<Alarm> {
    let open = || replicas.iter().filter(|replica| replica.accepts_plaintext);
    let (advice, next) = match open().next()?.certificates {
        Some(_) => (
            "To see which clients use them",
            "trimtab auth clients --plaintext",
        ),
        None => ("To make certificates", "trimtab cert cluster HOST..."),
    };

    let ids: Vec<String> = open().map(|replica| replica.id.to_string()).collect();
    let message = format!(
        "connections without TLS have all rights, and these replicas accept them: {}",
        ids.join(", ")
    );
    Some(Alarm {
        advice: advice.to_owned(),
        action: command(next),
        ..alarm(AlarmKind::Plaintext, message)
    })
}

/// The command that makes a new certificate, if `trimtab cert` can have made the old one.
fn issue(identity: &str) -> Option<Action> {
    let role = RoleMapping::builtin(&identity.into())?;
    command(issue_command(&role))
}

/// `ends today at 03:00 UTC`, for example. Both times are in seconds since 1970.
fn format_expiry(at: u64, now: u64) -> String {
    let verb = if at < now { "ended" } else { "ends" };
    let timestamp = SystemTime::UNIX_EPOCH + Duration::from_secs(at.min(TIMESTAMP_MAX));
    let timestamp = format_rfc3339_seconds(timestamp).to_string();
    let (date, time) = timestamp.split_once('T').unwrap_or_default();

    let day = match (at / DAY).checked_sub(now / DAY) {
        Some(0) => "today".to_owned(),
        Some(1) => "tomorrow".to_owned(),
        _ => format!("on {date}"),
    };
    format!("{verb} {day} at {} UTC", time.get(..5).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use trimtab_proto::v1::CertificateStatus;

    use super::*;
    use crate::monitor::alarms::texts;

    /// 2026-12-24 at 01:00 UTC.
    const NOW: u64 = 1_798_074_000;

    fn alarms_of(replicas: &[ReplicaStatus], now: u64) -> Vec<String> {
        texts(cluster_alarms(replicas, now))
    }

    fn replica(id: u64, clients: &[(&str, u64, u32)]) -> ReplicaStatus {
        let clients = clients
            .iter()
            .map(|(identity, expiry, connections)| ExpiringCertificate {
                identity: (*identity).to_owned(),
                expires_at: *expiry,
                connections: *connections,
                ..ExpiringCertificate::default()
            });
        ReplicaStatus {
            id,
            certificates: Some(CertificateStatus {
                clients: clients.collect(),
                ..CertificateStatus::default()
            }),
            ..ReplicaStatus::default()
        }
    }

    #[test]
    fn connections_of_all_replicas_are_added_by_identity() {
        let catalog = "spiffe://trimtab/service/catalog";
        let replicas = [
            replica(1, &[(catalog, NOW + 7_200, 30), ("dns:web.corp", NOW, 1)]),
            replica(2, &[(catalog, NOW + 90_000, 10)]),
        ];
        assert_eq!(
            alarms_of(&replicas, NOW),
            [
                "1 connection of dns:web.corp uses a certificate that ends today at 01:00 UTC. \
                 Replace it",
                "40 connections of spiffe://trimtab/service/catalog use a certificate that ends \
                 today at 03:00 UTC. Replace it: trimtab cert issue service/catalog --out DIR",
            ]
        );
    }

    #[test]
    fn alarm_becomes_critical_in_the_last_week() {
        for (days, severity) in [(8, Severity::Warning), (6, Severity::Critical)] {
            let replicas = [replica(1, &[("dns:web.corp", NOW + days * DAY, 1)])];
            assert_eq!(cluster_alarms(&replicas, NOW)[0].severity(), severity);
        }
    }

    #[test]
    fn alarm_stays_critical_when_the_client_is_refused() {
        let client = ExpiringCertificate {
            expires_at: NOW - DAY,
            rejected: true,
            ..ExpiringCertificate::default()
        };
        assert_eq!(client_alarm(&client, NOW).severity(), Severity::Critical);
    }

    #[test]
    fn replicas_that_trust_different_cas_are_named() {
        let with_cas = |id, keys: &[u32]| {
            let mut replica = replica(id, &[]);
            let certificates = replica.certificates.as_mut().expect("it uses TLS");
            certificates.ca_keys = keys.to_vec();
            replica
        };
        let same = [with_cas(1, &[7, 8]), with_cas(2, &[7, 8]), with_cas(4, &[])];
        assert_eq!(alarms_of(&same, NOW), [""; 0]);
        let [one, two, _] = same;
        let alarms = alarms_of(&[one, two, with_cas(3, &[7])], NOW);
        assert!(
            alarms[0].starts_with("replicas 1 and 3 trust different CAs"),
            "{alarms:?}"
        );
    }

    #[test]
    fn end_names_the_day() {
        for (at, expected) in [
            (NOW + DAY, "ends tomorrow at 01:00 UTC"),
            (NOW + 2 * DAY, "ends on 2026-12-26 at 01:00 UTC"),
            (NOW - 60, "ended today at 00:59 UTC"),
            (NOW - DAY, "ended on 2026-12-23 at 01:00 UTC"),
            (u64::MAX, "ends on 9999-12-31 at 23:59 UTC"),
        ] {
            assert_eq!(format_expiry(at, NOW), expected);
        }
    }

    #[test]
    fn replicas_without_tls_are_named_with_the_next_command() {
        let open = |replica| ReplicaStatus {
            accepts_plaintext: true,
            ..replica
        };
        let moving = alarms_of(&[open(replica(1, &[])), open(replica(3, &[]))], NOW);
        assert!(
            moving[0].contains("accept them: 1, 3. To see which clients"),
            "{moving:?}"
        );
        let insecure = ReplicaStatus {
            certificates: None,
            ..open(replica(1, &[]))
        };
        assert!(alarms_of(&[insecure], NOW)[0].ends_with("trimtab cert cluster HOST..."));
        assert_eq!(alarms_of(&[replica(1, &[])], NOW), [""; 0]);
    }
}
