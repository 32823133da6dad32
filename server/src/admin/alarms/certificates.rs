//! Alarms about certificates that end soon, files that cannot be used, and connections without TLS.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;
use std::time::{Duration, SystemTime};

use humantime::format_rfc3339_seconds;
use trimtab_proto::v1::{CertificateStatus, EndingCertificate, ReplicaStatus};
use trimtab_tls::credentials::{self, CA_FILE, Loaded};
use trimtab_tls::{Role, RoleMapping, TlsError};

use crate::auth::access::issue_command;
use crate::replica::context::Context;

/// Maximum number of identities per replica. The certificates of a whole company can end on the
/// same day.
const IDENTITIES_MAX: usize = 1_000;

/// Maximum number of alarms about clients.
const IN_WORDS_MAX: usize = 10;

const DAY: u64 = 86_400;

/// The last second that can be shown: the end of the year 9999.
const LAST_SECOND: u64 = 253_402_300_799;

/// The certificates of this replica and of its clients. `None`: it uses no TLS.
pub(crate) fn own(context: &Context) -> Option<CertificateStatus> {
    let tls = context.connection_limit.tls()?;
    let credentials = &tls.credentials;
    let loaded = credentials.current();
    let role = tls.roles.role(loaded.identity());
    let files = OwnFiles {
        replica: context.id,
        directory: credentials.directory(),
        loaded: &loaded,
        problem: credentials.problem(),
        are_own: matches!(role, Some(Role::Replica(id)) if id.is_none_or(|id| id == context.id)),
    };
    let mut clients = Clients::new();
    for client in context.connection_limit.clients().clients() {
        let Some(certificate) = &client.certificate else {
            continue;
        };
        let own = || (String::new(), certificate.not_after);
        let served = client.served_certificate();
        if let Some((served_by, ends)) = served.or_else(|| client.needs_certificate().then(own)) {
            let identity = certificate.identity.to_string();
            add_own(&mut clients, identity, ends, false, served_by);
        }
    }
    for (identity, ended) in credentials.expired_clients() {
        add_own(
            &mut clients,
            identity.to_string(),
            ended,
            true,
            String::new(),
        );
    }
    let mut ca_keys: Vec<u32> = loaded.ca_keys().map(crc32fast::hash).collect();
    ca_keys.sort_unstable();
    Some(CertificateStatus {
        ca_keys,
        ends: loaded.certificate().not_after,
        ca_ends: loaded.ca_not_after(),
        alarms: files.alarms(credentials::now()),
        clients: clients.into_values().collect(),
    })
}

/// Whether the certificate of this replica or of a client ends soon, or new files cannot be used.
pub(crate) fn has_alarm(context: &Context) -> bool {
    own(context).is_some_and(|certificates| {
        !certificates.alarms.is_empty() || !certificates.clients.is_empty()
    })
}

/// Certificates by identity, by whether they are refused, and by whether instances serve them.
type Clients = BTreeMap<(String, bool, bool), EndingCertificate>;

fn key(client: &EndingCertificate) -> (String, bool, bool) {
    (
        client.identity.clone(),
        client.refused,
        !client.served_by.is_empty(),
    )
}

/// Adds a connection of a client, or a refused client.
fn add_own(clients: &mut Clients, identity: String, ends: u64, refused: bool, served_by: String) {
    let client = EndingCertificate {
        identity,
        ends,
        connections: 1,
        refused,
        served_by,
    };
    if clients.len() < IDENTITIES_MAX || clients.contains_key(&key(&client)) {
        add(clients, client);
    }
}

/// Of several certificates of an identity, the first end counts.
fn add(clients: &mut Clients, client: EndingCertificate) {
    match clients.entry(key(&client)) {
        Entry::Occupied(mut known) => {
            let known = known.get_mut();
            known.connections = known.connections.saturating_add(client.connections);
            if client.ends < known.ends {
                (known.ends, known.served_by) = (client.ends, client.served_by);
            }
        }
        Entry::Vacant(entry) => {
            entry.insert(client);
        }
    }
}

/// The certificate files of this replica.
struct OwnFiles<'a> {
    replica: u64,
    directory: &'a Path,
    loaded: &'a Loaded,
    problem: Option<TlsError>,
    /// Whether the certificate is that of this replica.
    are_own: bool,
}

impl OwnFiles<'_> {
    fn alarms(&self, now: u64) -> Vec<String> {
        let (id, directory) = (self.replica, self.directory.display());
        let problem = self.problem.as_ref().map(|error| {
            format!("replica {id} cannot use its new certificate files, and uses the earlier ones: {error}")
        });
        let certificate = self.loaded.certificate();
        let foreign = (!self.are_own).then(|| {
            format!(
                "the certificate in {directory} belongs to {}, not to replica {id}: other replicas refuse it. Replace the files in {directory}: trimtab cert issue replica/{id} --host HOST --out DIR",
                certificate.identity
            )
        });
        let certificate = (now >= certificate.renewal_due()).then(|| {
            format!(
                "the certificate of replica {id} {}. Replace the files in {directory}{}",
                end(certificate.not_after, now),
                command(certificate.identity.as_str())
            )
        });
        let ca = (now >= self.loaded.ca_renewal_due()).then(|| {
            format!(
                "the CA of the certificate of replica {id} {}. Add the next CA to the {CA_FILE} of all replicas and clients. Then replace the certificate in {directory} with one of that CA",
                end(self.loaded.ca_not_after(), now)
            )
        });
        let all = [problem, foreign, certificate, ca];
        all.into_iter().flatten().collect()
    }
}

/// Alarms about the certificates of all replicas and their clients, the first end first.
pub(crate) fn alarms_of(replicas: &[ReplicaStatus], now: u64) -> Vec<String> {
    let certificates = || {
        replicas
            .iter()
            .filter_map(|replica| replica.certificates.as_ref())
    };
    let mut alarms: Vec<String> = certificates()
        .flat_map(|status| status.alarms.iter().cloned())
        .collect();
    let mut clients = Clients::new();
    for certificate in certificates().flat_map(|status| &status.clients) {
        add(&mut clients, certificate.clone());
    }
    let mut clients: Vec<EndingCertificate> = clients.into_values().collect();
    clients.sort_by_key(|certificate| certificate.ends);
    alarms.extend(clients.iter().take(IN_WORDS_MAX).map(|certificate| {
        if certificate.refused {
            return format!(
                "{} is refused: its certificate {}, and the grace period is over. Replace it{}",
                certificate.identity,
                end(certificate.ends, now),
                command(&certificate.identity)
            );
        }
        if !certificate.served_by.is_empty() {
            let others = match certificate.connections.saturating_sub(1) {
                0 => String::new(),
                others => format!(", as do {others} more of {}", certificate.identity),
            };
            return format!(
                "instance {} serves a certificate that {}{others}. Reload or restart the program when its files are replaced{}",
                certificate.served_by,
                end(certificate.ends, now),
                command(&certificate.identity)
            );
        }
        let connections = match certificate.connections {
            1 => "1 connection".to_owned(),
            connections => format!("{connections} connections"),
        };
        let verb = if certificate.connections == 1 { "uses" } else { "use" };
        format!(
            "{connections} of {} {verb} a certificate that {}. Replace it{}",
            certificate.identity,
            end(certificate.ends, now),
            command(&certificate.identity)
        )
    }));
    if clients.len() > IN_WORDS_MAX {
        alarms.push(format!(
            "the certificates of {} more identities end soon or have ended: trimtab auth callers",
            clients.len() - IN_WORDS_MAX
        ));
    }
    alarms.extend(different_cas(replicas));
    alarms.extend(plain_text(replicas));
    alarms
}

/// A replica that still trusts an old CA accepts clients that the others refuse.
fn different_cas(replicas: &[ReplicaStatus]) -> Option<String> {
    let cas = replicas
        .iter()
        .filter_map(|replica| Some((replica.id, &replica.certificates.as_ref()?.ca_keys)))
        // A replica of an earlier version sends none.
        .filter(|(_, keys)| !keys.is_empty());
    let (first, expected) = cas.clone().next()?;
    let (other, _) = cas.clone().find(|(_, keys)| *keys != expected)?;
    Some(format!(
        "replicas {first} and {other} trust different CAs. Put the same {CA_FILE} into the --tls directory of all replicas"
    ))
}

fn plain_text(replicas: &[ReplicaStatus]) -> Option<String> {
    let open = || replicas.iter().filter(|replica| replica.accepts_plain_text);
    let next = match open().next()?.certificates {
        Some(_) => "To see which clients use them: trimtab auth callers --plain-text",
        None => "To make certificates: trimtab cert cluster HOST...",
    };
    let ids: Vec<String> = open().map(|replica| replica.id.to_string()).collect();
    Some(format!(
        "connections without TLS have all rights, and these replicas accept them: {}. {next}",
        ids.join(", ")
    ))
}

/// The command that makes a new certificate, if `trimtab cert` can have made the old one.
fn command(identity: &str) -> String {
    match RoleMapping::builtin(&identity.into()) {
        Some(role) => format!(": {}", issue_command(&role)),
        None => String::new(),
    }
}

/// `ends today at 03:00 UTC`, for example. Both times are in seconds since 1970.
fn end(at: u64, now: u64) -> String {
    let verb = if at < now { "ended" } else { "ends" };
    let shown = SystemTime::UNIX_EPOCH + Duration::from_secs(at.min(LAST_SECOND));
    let shown = format_rfc3339_seconds(shown).to_string();
    let (date, time) = shown.split_once('T').unwrap_or_default();
    let day = match (at / DAY).checked_sub(now / DAY) {
        Some(0) => "today".to_owned(),
        Some(1) => "tomorrow".to_owned(),
        _ => format!("on {date}"),
    };
    format!("{verb} {day} at {} UTC", time.get(..5).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-12-24 at 01:00 UTC.
    const NOW: u64 = 1_798_074_000;

    fn replica(id: u64, clients: &[(&str, u64, u32)]) -> ReplicaStatus {
        let clients = clients
            .iter()
            .map(|(identity, ends, connections)| EndingCertificate {
                identity: (*identity).to_owned(),
                ends: *ends,
                connections: *connections,
                ..EndingCertificate::default()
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
            assert_eq!(end(at, NOW), expected);
        }
    }

    #[test]
    fn replicas_without_tls_are_named_with_the_next_command() {
        let open = |replica| ReplicaStatus {
            accepts_plain_text: true,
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
