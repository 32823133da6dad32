//! Checks whether an instance address belongs to the host that a client connects from.
//!
//! A client may only take over another service's address if the address is on the client's own
//! host. The replica resolves hostnames itself, so the client can't influence the result.

use std::net::{IpAddr, ToSocketAddrs};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use trimtab_registry::name::Address;
use trimtab_tls::Role;

use crate::auth::access::Subject;
use crate::auth::client_connection::ClientConnection;

/// DNS lookup timeout, after which the registration proceeds with the host unverified.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Limits the number of threads blocked on DNS, since lookups can't be canceled.
static LOOKUPS: Semaphore = Semaphore::const_new(64);

/// Returns whether `address` is on the client's own host.
///
/// This is always true for operators, replicas and plaintext clients, and never true for plaintext
/// Eureka clients in a TLS cluster.
pub(crate) async fn is_on_client_host(client: &ClientConnection, address: &Address) -> bool {
    match client.subject {
        Subject::Role(Role::Service(_)) => {}
        Subject::EurekaPlaintext => return false,
        _ => return true,
    }

    let ip = client.address.ip().to_canonical();
    if let Some(numeric) = address.socket_addr() {
        return numeric.ip() == ip;
    }

    // A failed or timed-out lookup leaves the name unverified.
    let lookup = timeout(LOOKUP_TIMEOUT, resolve(address.host().to_owned())).await;
    lookup
        .ok()
        .flatten()
        .is_some_and(|resolved| resolved.contains(&ip))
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
