//! Periodic work on connections: ends old ones, and reserves some for the other replicas.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;
use trimtab_tls::credentials;

use crate::net::Net;
use crate::net::connection_limit::ConnectionLimit;
use crate::raft::transport::Peers;

/// How often the addresses of the other replicas are resolved.
const RESERVE_INTERVAL: Duration = Duration::from_secs(5);
/// How often the replica looks for connections that must end.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Makes clients leave connections that are too old for their certificates, or whose CA is no
/// longer trusted.
pub(super) async fn close_expired_connections(net: Arc<Net>) {
    let tls = net.tls.as_deref();
    let loaded = || tls.map(|tls| tls.credentials.current());
    let mut before = loaded();
    loop {
        let now = loaded();
        if let (Some(before), Some(now)) = (&before, &now)
            && !now.trusts_all_cas_of(before)
        {
            let clients = net.connections.clients();
            let now = Arc::clone(now);
            // Verifying thousands of certificates takes a second, so it must not run on a thread of
            // the runtime.
            let _ = spawn_blocking(move || {
                for client in &clients {
                    if !client.is_accepted_by(&now) {
                        client.schedule_disconnect();
                    }
                }
            })
            .await;
        }
        before = now;

        net.connections.close_expired(credentials::now());
        sleep(EXPIRY_CHECK_INTERVAL).await;
    }
}

/// Reserves connections for the hosts of the other replicas, which may change.
pub(super) async fn reserve_for_replicas(peers: Peers, limit: Arc<ConnectionLimit>) {
    loop {
        for address in peers.ids().into_iter().filter_map(|id| peers.address(id)) {
            limit.reserve_for_address(&address).await;
        }
        sleep(RESERVE_INTERVAL).await;
    }
}
