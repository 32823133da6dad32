//! Opens a connection to one of the addresses of an endpoint.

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

/// After this time without an answer from DNS, the addresses of the last lookup are used.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(300);

/// Connects to one endpoint. Its host can be a name with an address for each replica.
#[derive(Debug)]
pub(super) struct Connector {
    pub(super) authority: Authority,
    /// `None`: connections have no TLS.
    credentials: Option<Credentials>,
    /// The time limit for the connection to one address, including the TLS handshake.
    timeout: Arc<ConnectTimeout>,
    /// The result of the last lookup that succeeded. A failover must also work while DNS is down.
    known: Mutex<Vec<SocketAddr>>,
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
            known: Mutex::default(),
        }
    }

    /// Tries all addresses of the endpoint until one accepts. Consecutive values of `generation`
    /// start at consecutive addresses.
    pub(super) async fn connect(&self, generation: usize) -> Result<ClientStream, ConnectError> {
        let mut failure = ConnectError::Io(io::Error::other("the name has no address"));
        let limit = self.timeout.get();

        for address in rotated(self.addresses().await?, generation) {
            let span = tracing::debug_span!("registry", replica = %self.authority, %address);
            let error = match timeout(limit, self.connect_to(address)).await {
                Ok(Ok(stream)) => {
                    span.in_scope(|| tracing::debug!("connected"));
                    return Ok(stream);
                }
                Ok(Err(error)) => error,
                Err(_) => {
                    let reason = format!("no connection within {limit:.1?}");
                    ConnectError::Io(io::Error::new(io::ErrorKind::TimedOut, reason))
                }
            };
            span.in_scope(|| tracing::debug!(?error, "failed to connect"));
            // An error about certificates is more useful than an error of the network.
            if matches!(failure, ConnectError::Io(_)) {
                failure = error;
            }
        }
        Err(failure)
    }

    async fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        let last_known = self.known.lock().clone();
        let lookup = lookup_host(self.authority.as_str());
        let found: Vec<SocketAddr> = if last_known.is_empty() {
            lookup.await?.collect()
        } else if let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup).await {
            found.collect()
        } else {
            last_known
        };

        self.known.lock().clone_from(&found);
        Ok(found)
    }

    async fn connect_to(&self, address: SocketAddr) -> Result<ClientStream, ConnectError> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        tls::connect_to_replica(stream, self.authority.host(), self.credentials.as_ref()).await
    }
}

/// The addresses in the order in which they are tried. They are sorted, because DNS servers change
/// their order.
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
    fn consecutive_turns_start_at_each_address_whatever_order_dns_returns() {
        let address = |host| SocketAddr::from(([127, 0, 0, host], 7070));
        let order = |hosts: [u8; 3], generation| rotated(hosts.map(address).into(), generation);
        assert_eq!(order([3, 1, 2], 0), [1, 2, 3].map(address));
        assert_eq!(order([2, 3, 1], 1), [2, 3, 1].map(address));
        assert_eq!(order([1, 3, 2], 2), [3, 1, 2].map(address));
        assert_eq!(rotated(Vec::new(), 7), []);
    }
}
