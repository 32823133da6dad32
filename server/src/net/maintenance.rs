//! Background tasks that close expired connections and reserve connections for peers.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;
use trimtab_tls::credentials;

use crate::net::Net;
use crate::net::connection_limit::ConnectionLimit;
use crate::raft::transport::Peers;

/// How often to re-resolve peer addresses.
const RESERVE_INTERVAL: Duration = Duration::from_secs(5);
/// How often to check for expired connections.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Periodically closes connections that have outlived their certificate or whose CA is no longer
/// trusted.
pub(super) async fn close_expired_connections(net: Arc<Net>) {
    let tls = net.tls.as_deref();
    let loaded = || tls.map(|tls| tls.credentials.current());
    let mut previous = loaded();
    loop {
        let current = loaded();
        if let (Some(previous), Some(current)) = (&previous, &current)
            && !current.trusts_all_cas_of(previous)
        {
            let clients = net.connections.clients();
            let current = Arc::clone(current);
            // Verifying thousands of certificates takes about a second, which is too long to block
            // a runtime thread.
            let _ = spawn_blocking(move || {
                for client in &clients {
                    if !client.is_accepted_by(&current) {
                        client.schedule_disconnect();
                    }
                }
            })
            .await;
        }
        previous = current;

        net.connections.close_expired(credentials::now());
        sleep(EXPIRY_CHECK_INTERVAL).await;
    }
}

/// Keeps connections reserved for peers as membership and addresses change.
pub(super) async fn reserve_for_replicas(peers: Peers, limit: Arc<ConnectionLimit>) {
    loop {
        for address in peers.ids().into_iter().filter_map(|id| peers.address(id)) {
            limit.reserve_for_address(&address).await;
        }
        sleep(RESERVE_INTERVAL).await;
    }
}
