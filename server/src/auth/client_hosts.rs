//! Checks whether instance addresses belong to the host that a client connects from.
//!
//! A client may only take over another service's address if the address is on the client's own
//! host. The replica resolves hostnames itself, so the client can't influence the result.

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

/// DNS lookup timeout, after which the registration proceeds with the host unverified.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of hostnames resolved per request.
const NAMES_MAX: usize = 4;

/// Limits the number of threads blocked on DNS, since lookups can't be canceled.
static LOOKUPS: Semaphore = Semaphore::const_new(64);

/// The hosts on which a client may displace other services' registrations.
#[derive(Debug)]
pub(crate) enum ClientHosts {
    /// Any host. Applies to operators, replicas and plaintext clients.
    All,
    /// No hosts. Applies to plaintext Eureka clients in a TLS cluster.
    None,
    /// The IP address that a service connects from, and the hostnames that resolve to it.
    Only { ip: IpAddr, hostnames: Vec<String> },
}

impl ClientHosts {
    /// Returns the client's hosts, resolving the hostnames in `addresses` if the client is a
    /// service.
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
            .filter(|address| address.socket_addr().is_none())
            .map(|address| host(address).to_owned())
            .collect();

        let lookups = names.into_iter().take(NAMES_MAX).map(|name| async move {
            match timeout(LOOKUP_TIMEOUT, resolve(name.clone())).await {
                Ok(Some(resolved)) if resolved.contains(&ip) => Some(name),
                // A failed or timed-out lookup leaves the name unverified.
                _ => None,
            }
        });
        let hostnames = join_all(lookups).await.into_iter().flatten().collect();
        ClientHosts::Only { ip, hostnames }
    }

    pub(crate) fn contains(&self, address: &Address) -> bool {
        match self {
            ClientHosts::All => true,
            ClientHosts::None => false,
            ClientHosts::Only { ip, hostnames } => match address.socket_addr() {
                Some(numeric) => numeric.ip() == *ip,
                None => hostnames.iter().any(|name| name == host(address)),
            },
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
        // The blocking task owns the permit because it keeps running if a timeout drops this
        // future.
        let _permit = permit;
        let addresses = (name.as_str(), 0).to_socket_addrs().ok()?;
        Some(
            addresses
                .map(|address| address.ip().to_canonical())
                .collect(),
        )
    });
    lookup.await.ok()?
}
