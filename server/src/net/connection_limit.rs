//! Limits open connections and pending TLS handshakes across all ports.
//!
//! Without these limits, a client that leaks connections could exhaust the file descriptors and
//! lock out operators and other replicas.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tracing::warn;

use crate::auth::client_connection::ClientConnection;
use crate::net::admission::limits::{
    self, CONNECTIONS_PER_REPLICA_HOST, HANDSHAKES_MIN, REPLICA_HOSTS_MAX,
};
use crate::net::eviction_pool::{EvictionPool, Owner, Permit, wait_for_evicted};

/// Minimum interval between warnings about rejected connections.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct ConnectionLimit {
    max: usize,
    /// One permit per connection to the main, xDS and Eureka ports.
    sockets: Arc<Semaphore>,
    /// Additional permits reserved for each peer's host.
    reserved: Mutex<VecDeque<(IpAddr, Arc<Semaphore>)>>,
    /// Pending TLS handshakes. Each handshake also holds a `sockets` permit, so evicting a
    /// handshake frees a socket.
    handshakes: EvictionPool,
    /// Tenant connections. This pool is smaller than `sockets`, leaving room for operators,
    /// replicas and handshakes.
    tenants: EvictionPool,
    /// Connections to the HTTP port, including those that are still handshaking.
    http: EvictionPool,
    warned_at: Mutex<Option<Instant>>,
}

impl ConnectionLimit {
    /// Sizes the pools from the process's file descriptor limit and its memory limit in bytes.
    pub(crate) fn new(files: u64, memory_limit: Option<usize>) -> Self {
        let max = limits::connections_max(files);
        Self {
            max,
            sockets: Arc::new(Semaphore::new(max)),
            reserved: Mutex::default(),
            handshakes: EvictionPool::new(limits::handshakes_max(memory_limit)),
            tenants: EvictionPool::new(limits::tenant_connections_max(max)),
            http: EvictionPool::new(limits::http_connections_max(files, memory_limit)),
            warned_at: Mutex::default(),
        }
    }

    pub(crate) fn max(&self) -> usize {
        self.max
    }

    /// Reserves connections for the replica at this `host:port`.
    pub(crate) async fn reserve_for_address(&self, address: &str) {
        // Ignore resolution failures, since this method is called periodically.
        for socket_address in lookup_host(address).await.into_iter().flatten() {
            self.reserve_for_host(socket_address.ip());
        }
    }

    /// Reserves connections for a host that runs another replica.
    pub(crate) fn reserve_for_host(&self, host: IpAddr) {
        let host = host.to_canonical();
        let mut reserved = self.reserved.lock();
        if reserved
            .iter()
            .any(|(reserved_host, _)| *reserved_host == host)
        {
            return;
        }

        if reserved.len() == REPLICA_HOSTS_MAX {
            reserved.pop_front();
        }
        reserved.push_back((host, Arc::new(Semaphore::new(CONNECTIONS_PER_REPLICA_HOST))));
    }

    /// Acquires a socket permit, evicting a pending handshake if none is available.
    pub(super) async fn acquire_socket(&self, host: IpAddr) -> Option<OwnedSemaphorePermit> {
        let free = Arc::clone(&self.sockets).try_acquire_owned().ok();
        match free.or_else(|| self.acquire_reserved(host)) {
            Some(permit) => Some(permit),
            None if self.handshakes.evict() => wait_for_evicted(&self.sockets).await,
            None => {
                self.log_rejection(host);
                None
            }
        }
    }

    /// Acquires a handshake permit. Under memory pressure, also shrinks the number of pending
    /// handshakes toward the minimum.
    pub(super) async fn acquire_handshake(
        &self,
        host: IpAddr,
        is_under_pressure: bool,
    ) -> Option<Permit> {
        if is_under_pressure && self.handshakes.holder_count() > HANDSHAKES_MIN {
            // Evict two handshakes for each new one, so that the total decreases.
            self.handshakes.evict();
            self.handshakes.evict();
        }
        self.handshakes.acquire(Owner::Host(host)).await
    }

    pub(super) async fn acquire_tenant(&self, client: &ClientConnection) -> Option<Permit> {
        let owner = Owner::Identity(client.identity().cloned());
        let permit = self.tenants.acquire_fair_share(owner).await;
        if permit.is_none() {
            self.log_rejection(client.address.ip());
        }
        permit
    }

    pub(super) async fn acquire_http(&self, host: IpAddr) -> Option<Permit> {
        self.http.acquire(Owner::Host(host)).await
    }

    fn acquire_reserved(&self, host: IpAddr) -> Option<OwnedSemaphorePermit> {
        let reserved = self.reserved.lock();
        let (_, permits) = reserved
            .iter()
            .find(|(reserved_host, _)| *reserved_host == host)?;
        Arc::clone(permits).try_acquire_owned().ok()
    }

    fn log_rejection(&self, host: IpAddr) {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            *warned_at = Some(Instant::now());
            warn!(
                connections = self.max,
                %host,
                "connection limit reached; rejecting new connections"
            );
        }
    }
}

/// Raises the soft file descriptor limit to the hard limit and returns the result.
///
/// The default soft limit is only low for compatibility with `select`.
#[cfg(unix)]
pub(crate) fn raise_file_limit() -> u64 {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    // On failure, carry on with the existing limit.
    let _ = setrlimit(Resource::Nofile, raised);
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Returns `u64::MAX`, since the file descriptor limit only applies on Unix.
#[cfg(not(unix))]
pub(crate) fn raise_file_limit() -> u64 {
    u64::MAX
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn host(last: u8) -> IpAddr {
        IpAddr::from([127, 0, 0, last])
    }

    fn connect(limit: &ConnectionLimit, last: u8) -> Option<OwnedSemaphorePermit> {
        let acquired = limit.acquire_socket(host(last)).now_or_never();
        acquired.expect("there is no handshake to wait for")
    }

    #[test]
    fn only_reserved_hosts_can_exceed_connection_limit() {
        let limit = ConnectionLimit::new(4, None);
        let first = connect(&limit, 1).expect("a permit");
        let _second = connect(&limit, 1).expect("a permit");
        assert!(connect(&limit, 2).is_none());
        limit.reserve_for_host(host(2));
        let replica_permits: Vec<_> = (0..100).map_while(|_| connect(&limit, 2)).collect();
        assert_eq!(replica_permits.len(), CONNECTIONS_PER_REPLICA_HOST);
        assert!(connect(&limit, 1).is_none());
        drop(first);
        assert!(connect(&limit, 1).is_some());
    }

    #[test]
    fn oldest_reservation_is_dropped_above_the_maximum() {
        let limit = ConnectionLimit::new(0, None);
        for last in 0..=REPLICA_HOSTS_MAX as u8 {
            limit.reserve_for_host(host(last));
            limit.reserve_for_host(host(last));
        }
        assert!(connect(&limit, 0).is_none());
        assert!(connect(&limit, 1).is_some());
    }
}
