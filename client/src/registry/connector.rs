//! Resolves a registry endpoint and connects to one of its addresses.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::uri::Authority;
use parking_lot::Mutex;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::connect_timeout::ConnectTimeout;
use crate::tls::{self, ClientStream, ConnectError, Credentials};

/// How long to wait for DNS before falling back to the last known addresses.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(300);

/// Connects to one endpoint, whose hostname may resolve to several replicas.
#[derive(Debug)]
pub(super) struct Connector {
    pub(super) authority: Authority,
    /// `None` for plaintext connections.
    credentials: Option<Credentials>,
    /// Per-address connect timeout, including the TLS handshake.
    timeout: Arc<ConnectTimeout>,
    /// The last successful lookup, kept so that failover works during a DNS outage.
    cached_addresses: Mutex<Vec<SocketAddr>>,
}

impl Connector {
    pub(super) fn new(
        authority: Authority,
        credentials: Option<Credentials>,
        timeout: Arc<ConnectTimeout>,
    ) -> Self {
        Self {
            authority,
            credentials,
            timeout,
            cached_addresses: Mutex::default(),
        }
    }

    /// Tries each of the endpoint's addresses until one connects.
    ///
    /// Incrementing `generation` rotates which address is tried first.
    pub(super) async fn connect(&self, generation: usize) -> Result<ClientStream, ConnectError> {
        let mut reported_error = ConnectError::Io(io::Error::other(
            "the hostname did not resolve to any address",
        ));
        let limit = self.timeout.get();

        for address in rotated(self.resolve().await?, generation) {
            let span = tracing::debug_span!("registry", replica = %self.authority, %address);
            let error = match timeout(limit, self.connect_to(address)).await {
                Ok(Ok(stream)) => {
                    span.in_scope(|| tracing::debug!("connected"));
                    return Ok(stream);
                }
                Ok(Err(error)) => error,
                Err(_) => {
                    let reason = format!("connection timed out after {limit:.1?}");
                    ConnectError::Io(io::Error::new(io::ErrorKind::TimedOut, reason))
                }
            };
            span.in_scope(|| tracing::debug!(?error, "failed to connect"));
            // Prefer reporting a certificate error, which is more useful than a network error.
            if matches!(reported_error, ConnectError::Io(_)) {
                reported_error = error;
            }
        }
        Err(reported_error)
    }

    /// Resolves the hostname and caches the result. Uses the cache if DNS is slow or failing.
    async fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        let last_known = self.cached_addresses.lock().clone();
        let lookup = lookup_host(self.authority.as_str());
        let resolved: Vec<SocketAddr> = if last_known.is_empty() {
            lookup.await?.collect()
        } else if let Ok(Ok(resolved)) = timeout(LOOKUP_TIMEOUT, lookup).await {
            resolved.collect()
        } else {
            last_known
        };

        self.cached_addresses.lock().clone_from(&resolved);
        Ok(resolved)
    }

    async fn connect_to(&self, address: SocketAddr) -> Result<ClientStream, ConnectError> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        tls::connect_to_replica(stream, self.authority.host(), self.credentials.as_ref()).await
    }
}

/// Returns the addresses in the order to try them, rotated by `generation`. DNS servers shuffle
/// their results, so the list is sorted first to keep the rotation stable.
fn rotated(mut addresses: Vec<SocketAddr>, generation: usize) -> Vec<SocketAddr> {
    addresses.sort_unstable();
    addresses.dedup();
    let first = generation.checked_rem(addresses.len()).unwrap_or(0);
    addresses.rotate_left(first);
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_rotate_regardless_of_dns_order() {
        let address = |host| SocketAddr::from(([127, 0, 0, host], 7070));
        let order = |hosts: [u8; 3], generation| rotated(hosts.map(address).into(), generation);
        assert_eq!(order([3, 1, 2], 0), [1, 2, 3].map(address));
        assert_eq!(order([2, 3, 1], 1), [2, 3, 1].map(address));
        assert_eq!(order([1, 3, 2], 2), [3, 1, 2].map(address));
        assert_eq!(rotated(Vec::new(), 7), []);
    }
}
