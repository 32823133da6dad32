//! Alarms for expiring certificates, invalid certificate files and plaintext connections.
//!
//! Times are Unix timestamps in seconds.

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

/// Maximum number of client certificates to report individually.
const LISTED_MAX: usize = 10;

const DAY_SECONDS: u64 = 86_400;

/// The latest Unix time that can be formatted, at the end of the year 9999.
const TIMESTAMP_MAX: u64 = 253_402_300_799;

/// A certificate's renewal alarm becomes critical this long before the certificate expires.
const CRITICAL_SECONDS: u64 = 7 * DAY_SECONDS;

/// Returns the highest severity among the certificate alarms for this replica and its clients.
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

/// Summarizes all certificate alarms as one alarm, for display in the service list.
pub(in crate::monitor) fn summary(highest: Severity) -> Option<Alarm> {
    let (kind, message) = match highest {
        Severity::Unspecified => return None,
        Severity::Warning | Severity::Error => (
            AlarmKind::CertificateRenewalDue,
            "some certificates need to be replaced",
        ),
        Severity::Critical => (
            AlarmKind::CertificateExpiring,
            "some certificates have expired or will expire within 7 days",
        ),
    };
    Some(Alarm {
        advice: "To list them".to_owned(),
        action: command("trimtab cluster status"),
        ..alarm(kind, message)
    })
}

/// Returns the alarm kind for a certificate that is due for renewal.
fn expiry_alarm_kind(expiry: u64, now: u64) -> AlarmKind {
    if expiry < now.saturating_add(CRITICAL_SECONDS) {
        AlarmKind::CertificateExpiring
    } else {
        AlarmKind::CertificateRenewalDue
    }
}

/// Returns the alarms for this replica's own certificate files.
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
    let renewal_alarm = |due_at: u64, expiry: u64, message: String| Alarm {
        since: Some(convert::timestamp(Timestamp::from_secs(due_at))),
        ..replica_alarm(id, expiry_alarm_kind(expiry, now), message)
    };

    let mut alarms = Vec::new();
    if let Some(error) = tls.credentials.problem() {
        let message = format!(
            "replica {id} failed to reload its certificate and is still using the previous one: \
             {error}"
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
            "peers will reject replica {id} because the certificate in {directory} was issued to \
             {}",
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
        let message = format!("replica {id}'s certificate {expiry}");
        alarms.push(Alarm {
            advice: replace,
            action: reissue_action(certificate.identity.as_str()),
            ..renewal_alarm(certificate.renewal_due(), certificate.not_after, message)
        });
    }

    if now >= loaded.ca_renewal_due() {
        let expiry = format_expiry(loaded.ca_not_after(), now);
        let message = format!("replica {id}'s CA certificate {expiry}");
        alarms.push(Alarm {
            advice: format!(
                "Add a new CA to {CA_FILE} on all replicas and clients, then reissue the \
                 certificate in {directory} from it"
            ),
            ..renewal_alarm(loaded.ca_renewal_due(), loaded.ca_not_after(), message)
        });
    }
    alarms
}

/// Returns alarms for client certificates, ordered by expiration, then alarms for the replicas' TLS
/// settings. `now` is Unix time in seconds.
pub(crate) fn cluster_alarms(replicas: &[ReplicaStatus], now: u64) -> Vec<Alarm> {
    let clients = certificates::expiring_clients(replicas);
    let listed = clients.iter().take(LISTED_MAX);
    let mut alarms: Vec<Alarm> = listed.map(|client| client_alarm(client, now)).collect();

    let omitted = clients.len() - alarms.len();
    if omitted > 0 {
        let message = format!("expiring or expired certificates not shown: {omitted}");
        alarms.push(Alarm {
            action: command("trimtab auth clients"),
            ..alarm(AlarmKind::CertificateRenewalDue, message)
        });
    }

    alarms.extend(ca_mismatch_alarm(replicas));
    alarms.extend(plaintext_alarm(replicas));
    alarms
}

fn client_alarm(client: &ExpiringCertificate, now: u64) -> Alarm {
    let identity = &client.identity;
    let expiry = format_expiry(client.expires_at, now);
    let build_alarm = |kind, message: String, advice: &str| Alarm {
        advice: advice.to_owned(),
        action: reissue_action(identity),
        ..alarm(kind, message)
    };

    if client.rejected {
        let message = format!(
            "{identity} is being rejected: its certificate {expiry} and the grace period has ended"
        );
        return build_alarm(
            AlarmKind::CertificateExpiring,
            message,
            "Renew the certificate",
        );
    }

    if client.ca_expires_first {
        let message = format!("{identity} uses a certificate whose CA {expiry}");
        let advice = "Reissue it from the new CA before replicas stop trusting the old one";
        return build_alarm(expiry_alarm_kind(client.expires_at, now), message, advice);
    }

    if !client.served_by.is_empty() {
        let others = match client.connections.saturating_sub(1) {
            0 => String::new(),
            others => format!(" (plus {others} more with identity {identity})"),
        };
        let instance = &client.served_by;
        let message = format!("instance {instance} serves a certificate that {expiry}{others}");
        let advice = "Renew the certificate, then reload or restart the application";
        return build_alarm(expiry_alarm_kind(client.expires_at, now), message, advice);
    }

    if client.connections == 0 {
        let message = format!("the latest certificate that {identity} has used {expiry}");
        let advice = format!(
            "If it's no longer needed, run `trimtab auth revoke {identity}`. Otherwise, renew it, \
             and run any command with the new one"
        );
        return build_alarm(expiry_alarm_kind(client.expires_at, now), message, &advice);
    }

    let message = match client.connections {
        1 => format!("1 connection from {identity} uses a certificate that {expiry}"),
        count => format!("{count} connections from {identity} use a certificate that {expiry}"),
    };
    build_alarm(
        expiry_alarm_kind(client.expires_at, now),
        message,
        "Renew the certificate",
    )
}

/// Returns an alarm if replicas trust different CAs, since one replica could then accept clients
/// that the others reject.
fn ca_mismatch_alarm(replicas: &[ReplicaStatus]) -> Option<Alarm> {
    let mut cas = replicas
        .iter()
        .filter_map(|replica| Some((replica.id, &replica.certificates.as_ref()?.ca_keys)))
        // Older versions don't report their CA keys. Skip those replicas rather than reporting a
        // mismatch.
        .filter(|(_, keys)| !keys.is_empty());
    let (first, expected) = cas.next()?;
    let (second, _) = cas.find(|(_, keys)| *keys != expected)?;

    let message = format!("replicas {first} and {second} trust different CAs");
    Some(Alarm {
        advice: format!("Use the same {CA_FILE} in every replica's --tls directory"),
        ..alarm(AlarmKind::CertificateInvalid, message)
    })
}

fn plaintext_alarm(replicas: &[ReplicaStatus]) -> Option<Alarm> {
    let plaintext_replicas = || replicas.iter().filter(|replica| replica.accepts_plaintext);
    let (advice, next) = match plaintext_replicas().next()?.certificates {
        Some(_) => (
            "To list plaintext clients",
            "trimtab auth clients --plaintext",
        ),
        None => ("To generate certificates", "trimtab cert cluster HOST..."),
    };

    let ids: Vec<String> = plaintext_replicas()
        .map(|replica| replica.id.to_string())
        .collect();
    let message = format!(
        "plaintext connections have full permissions on these replicas: {}",
        ids.join(", ")
    );
    Some(Alarm {
        advice: advice.to_owned(),
        action: command(next),
        ..alarm(AlarmKind::Plaintext, message)
    })
}

/// Returns the command to reissue a certificate, if `identity` is one that `trimtab cert` can
/// issue.
fn reissue_action(identity: &str) -> Option<Action> {
    let role = RoleMapping::builtin(&identity.into())?;
    command(issue_command(&role))
}

/// Formats an expiration, such as `expires today at 03:00 UTC`. Both arguments are Unix times in
/// seconds.
fn format_expiry(at: u64, now: u64) -> String {
    let verb = if at < now { "expired" } else { "expires" };
    let timestamp = SystemTime::UNIX_EPOCH + Duration::from_secs(at.min(TIMESTAMP_MAX));
    let timestamp = format_rfc3339_seconds(timestamp).to_string();
    let (date, time) = timestamp.split_once('T').unwrap_or_default();

    let day = match (at / DAY_SECONDS).checked_sub(now / DAY_SECONDS) {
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
    fn connections_are_summed_by_identity_across_replicas() {
        let catalog = "spiffe://trimtab/service/catalog";
        let replicas = [
            replica(1, &[(catalog, NOW + 7_200, 30), ("dns:web.corp", NOW, 1)]),
            replica(2, &[(catalog, NOW + 90_000, 10)]),
        ];
        assert_eq!(
            alarms_of(&replicas, NOW),
            [
                "1 connection from dns:web.corp uses a certificate that expires today at 01:00 \
                 UTC. Renew the certificate",
                "40 connections from spiffe://trimtab/service/catalog use a certificate that \
                 expires today at 03:00 UTC. Renew the certificate: trimtab cert issue \
                 service/catalog --out DIR",
            ]
        );
    }

    #[test]
    fn alarm_becomes_critical_in_the_last_week() {
        for (days, severity) in [(8, Severity::Warning), (6, Severity::Critical)] {
            let replicas = [replica(1, &[("dns:web.corp", NOW + days * DAY_SECONDS, 1)])];
            assert_eq!(cluster_alarms(&replicas, NOW)[0].severity(), severity);
        }
    }

    #[test]
    fn alarm_stays_critical_when_client_is_rejected() {
        let client = ExpiringCertificate {
            expires_at: NOW - DAY_SECONDS,
            rejected: true,
            ..ExpiringCertificate::default()
        };
        assert_eq!(client_alarm(&client, NOW).severity(), Severity::Critical);
    }

    #[test]
    fn replicas_that_trust_different_cas_are_named() {
        let with_cas = |id, keys: &[u32]| {
            let mut replica = replica(id, &[]);
            let certificates = replica.certificates.as_mut().expect("TLS is enabled");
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
    fn formats_expiry_relative_to_today() {
        for (at, expected) in [
            (NOW + DAY_SECONDS, "expires tomorrow at 01:00 UTC"),
            (NOW + 2 * DAY_SECONDS, "expires on 2026-12-26 at 01:00 UTC"),
            (NOW - 60, "expired today at 00:59 UTC"),
            (NOW - DAY_SECONDS, "expired on 2026-12-23 at 01:00 UTC"),
            (u64::MAX, "expires on 9999-12-31 at 23:59 UTC"),
        ] {
            assert_eq!(format_expiry(at, NOW), expected);
        }
    }

    #[test]
    fn plaintext_alarm_lists_replicas_and_next_step() {
        let open = |replica| ReplicaStatus {
            accepts_plaintext: true,
            ..replica
        };
        let moving = alarms_of(&[open(replica(1, &[])), open(replica(3, &[]))], NOW);
        assert!(
            moving[0].contains("these replicas: 1, 3. To list plaintext clients"),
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
