//! Finds the addresses of instances that are on the host from which a client connects.
//!
//! This is the proof that a service needs to take an address from another service. The replica
//! resolves host names, so the client cannot choose the result.

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use trimtab_registry::name::Address;
use trimtab_tls::Role;

use crate::auth::access::Subject;
use crate::auth::client_connection::ClientConnection;

/// A registration waits at most this time for a name server. Then it continues without the proof.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of host names that are resolved for one request.
const NAMES_MAX: usize = 4;

/// Limits the threads that wait for a name server. A lookup cannot be cancelled.
static LOOKUPS: Semaphore = Semaphore::const_new(64);

/// The hosts at which a client may end registrations of other services.
#[derive(Debug)]
pub(crate) enum ClientHosts {
    /// The client is an operator or a replica, or uses no TLS.
    All,
    /// The client uses Eureka's API without TLS, in a cluster with TLS.
    None,
    /// The address from which a service connects, and the names that resolve to it.
    Only(IpAddr, Vec<String>),
}

impl ClientHosts {
    /// Resolves the host names of `addresses`, if the client needs a proof.
    pub(crate) async fn for_client(
        client: &ClientConnection,
        addresses: &[&Address],
    ) -> ClientHosts {
        match client.subject {
            Subject::Role(Role::Service(_)) => {}
            Subject::EurekaPlaintext => return ClientHosts::None,
            _ => return ClientHosts::All,
        }

        let ip = client.address.ip().to_canonical();
        let names: BTreeSet<String> = addresses
            .iter()
            .filter(|address| address.numeric().is_none())
            .map(|address| host(address).to_owned())
            .collect();

        let lookups = names.into_iter().take(NAMES_MAX).map(|name| async move {
            match timeout(LOOKUP_TIMEOUT, resolve(name.clone())).await {
                Ok(Some(resolved)) if resolved.contains(&ip) => Some(name),
                // A lookup that fails or takes too long proves nothing.
                _ => None,
            }
        });
        let matching = join_all(lookups).await;
        ClientHosts::Only(ip, matching.into_iter().flatten().collect())
    }

    pub(crate) fn contains(&self, address: &Address) -> bool {
        let ClientHosts::Only(ip, names) = self else {
            return matches!(self, ClientHosts::All);
        };
        match address.numeric() {
            Some(numeric) => numeric.ip() == *ip,
            None => names.iter().any(|name| name == host(address)),
        }
    }
}

fn host(address: &Address) -> &str {
    let text = address.as_str();
    text.rsplit_once(':').map_or(text, |(host, _)| host)
}

async fn resolve(name: String) -> Option<Vec<IpAddr>> {
    let permit = LOOKUPS.acquire().await.ok()?;
    let lookup = spawn_blocking(move || {
        // The thread holds the permit, because it goes on after a timeout has dropped this future.
        let _permit = permit;
        let found = (name.as_str(), 0).to_socket_addrs().ok()?;
        Some(found.map(|address| address.ip().to_canonical()).collect())
    });
    lookup.await.ok()?
}
