//! Reports on this replica's certificates and any client certificates that expire soon.
//!
//! Times are Unix timestamps in seconds.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashSet};

use trimtab_proto::v1::{CertificateStatus, ExpiringCertificate, ReplicaStatus};
use trimtab_registry::name::ServiceName;
use trimtab_registry::state::Registry;
use trimtab_tls::{Identity, Role, RoleMapping};

use crate::monitor::Monitor;
use crate::wall_clock;

/// Maximum number of identities reported per replica, since an entire fleet's certificates can
/// expire on the same day.
const IDENTITIES_MAX: usize = 1_000;

/// Returns the certificate status of this replica and its clients, or `None` if TLS is disabled.
pub(crate) fn status(monitor: &Monitor) -> Option<CertificateStatus> {
    let tls = monitor.net.tls.as_deref()?;
    let credentials = &tls.credentials;
    let loaded = credentials.current();

    let mut clients = Clients::new();
    for client in monitor.net.connections.clients() {
        let Some(certificate) = &client.certificate else {
            continue;
        };

        // A connection can involve several certificates. Report it once, for the certificate that
        // expires first.
        let served = client.served_certificate();
        if let Some(expires_at) = client.retiring_ca_expiry(&loaded)
            && served
                .as_ref()
                .is_none_or(|served| expires_at < served.expires_at)
        {
            let expiring = ExpiringCertificate {
                ca_expires_first: true,
                ..single_connection_entry(&certificate.identity, expires_at)
            };
            add_local(&mut clients, expiring);
            continue;
        }

        if let Some(served) = served {
            let expiring = ExpiringCertificate {
                served_by: served.instance,
                ..single_connection_entry(&certificate.identity, served.expires_at)
            };
            add_local(&mut clients, expiring);
        } else if client.is_renewal_due() {
            let expiring = single_connection_entry(&certificate.identity, certificate.not_after);
            add_local(&mut clients, expiring);
        }
    }
    for (identity, expired_at) in credentials.expired_clients() {
        let expiring = ExpiringCertificate {
            rejected: true,
            ..single_connection_entry(&identity, expired_at)
        };
        add_local(&mut clients, expiring);
    }
    for expiring in recorded_clients(&monitor.cluster.raft.registry(), &tls.roles) {
        add_local(&mut clients, expiring);
    }

    let mut ca_keys: Vec<u32> = loaded.ca_keys().map(crc32fast::hash).collect();
    ca_keys.sort_unstable();
    Some(CertificateStatus {
        ca_keys,
        expires_at: loaded.certificate().not_after,
        ca_expires_at: loaded.ca_not_after(),
        clients: clients.into_values().collect(),
    })
}

/// Returns the recorded certificates that are due for renewal, whether or not they're in use.
fn recorded_clients(registry: &Registry, roles: &RoleMapping) -> Vec<ExpiringCertificate> {
    let is_in_use = |name: &str| {
        let service = ServiceName::parse(name)
            .ok()
            .and_then(|name| registry.service(&name));
        service.is_some_and(|service| !service.is_dormant())
    };
    let is_needed = |identity: &str| match roles.role(&identity.into()) {
        // A deleted service's deploy job has nothing left to renew its certificate for.
        Some(Role::Deployer(services)) => services.iter().any(|name| is_in_use(name)),
        role => role.is_some(),
    };

    let now = wall_clock::now();
    registry
        .certificates()
        .filter(|(identity, expiry)| expiry.renewal_due <= now && is_needed(identity.as_str()))
        .map(|(identity, expiry)| ExpiringCertificate {
            identity: identity.to_string(),
            expires_at: expiry.expires_at.as_secs(),
            ..ExpiringCertificate::default()
        })
        .collect()
}

/// Merges the expiring client certificates from all replicas, soonest expiration first.
pub(super) fn expiring_clients(replicas: &[ReplicaStatus]) -> Vec<ExpiringCertificate> {
    let mut clients = Clients::new();
    let statuses = replicas.iter().flat_map(|replica| &replica.certificates);
    for client in statuses.flat_map(|status| &status.clients) {
        merge_client(&mut clients, client.clone());
    }

    // A recorded certificate only needs its own entry if no replica has seen it recently.
    let connected = clients.values().filter(|client| client.connections > 0);
    let connected: HashSet<String> = connected.map(|client| client.identity.clone()).collect();
    let mut clients: Vec<ExpiringCertificate> = clients.into_values().collect();
    clients.retain(|client| client.connections > 0 || !connected.contains(&client.identity));
    clients.sort_by_key(|client| client.expires_at);
    clients
}

type Clients = BTreeMap<ClientKey, ExpiringCertificate>;

/// The key by which certificates are grouped for reporting.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct ClientKey {
    identity: String,
    is_rejected: bool,
    /// Whether an instance presents this as its server certificate.
    is_served: bool,
    ca_expires_first: bool,
}

fn client_key(client: &ExpiringCertificate) -> ClientKey {
    ClientKey {
        identity: client.identity.clone(),
        is_rejected: client.rejected,
        is_served: !client.served_by.is_empty(),
        ca_expires_first: client.ca_expires_first,
    }
}

fn single_connection_entry(identity: &Identity, expires_at: u64) -> ExpiringCertificate {
    ExpiringCertificate {
        identity: identity.to_string(),
        expires_at,
        connections: 1,
        ..ExpiringCertificate::default()
    }
}

/// Adds a connected or rejected client, unless that would exceed `IDENTITIES_MAX`.
fn add_local(clients: &mut Clients, client: ExpiringCertificate) {
    if clients.len() < IDENTITIES_MAX || clients.contains_key(&client_key(&client)) {
        merge_client(clients, client);
    }
}

/// Merges `client` into its entry, summing connections and keeping the earliest expiration.
fn merge_client(clients: &mut Clients, client: ExpiringCertificate) {
    match clients.entry(client_key(&client)) {
        Entry::Occupied(mut entry) => {
            let merged = entry.get_mut();
            merged.connections = merged.connections.saturating_add(client.connections);
            if client.expires_at < merged.expires_at {
                merged.expires_at = client.expires_at;
                merged.served_by = client.served_by;
            }
        }
        Entry::Vacant(entry) => {
            entry.insert(client);
        }
    }
}
