//! Connection handling and admission control.
//!
//! [`listener`] manages each connection from accept to close. It acquires permits from
//! `connection_limit`, authenticates the client in `handshake` and hands the socket to `http`.
//! Every request then passes through the `admission` layers before it reaches a handler.
//!
//! The goal is that no client can exhaust a replica's memory or file descriptors and lock out
//! operators or other replicas. All limits and timeouts are defined in `admission::limits`.

use std::net::SocketAddr;
use std::sync::Arc;

use self::addresses::Listeners;
use self::admission::connection::Admission;
use self::connection_limit::ConnectionLimit;
use self::listener::Acceptor;
use crate::audit::Audit;
use crate::auth::open_connections::OpenConnections;
use crate::auth::tls_settings::TlsSettings;
use crate::raft::transport::Peers;
use crate::tasks::Supervisor;

pub mod addresses;
pub mod admission;
pub(crate) mod bind;
pub(crate) mod connection_limit;
pub(crate) mod eviction_pool;
mod handshake;
mod http;
pub(crate) mod http_client;
pub mod listener;
mod maintenance;
pub(crate) mod port;
mod raft_runtime;
mod slow_clients;
mod socket;

/// A handle to the replica's ports and connections.
#[derive(Debug)]
pub(crate) struct Net {
    /// The address of the main port.
    pub(crate) address: SocketAddr,
    pub(crate) listeners: Listeners,
    /// `None` if TLS is disabled.
    pub(crate) tls: Option<Arc<TlsSettings>>,
    /// Whether other machines can connect in plaintext, which grants them every permission.
    pub(crate) accepts_plaintext: bool,
    pub(crate) connections: OpenConnections,
    pub(crate) limit: Arc<ConnectionLimit>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) audit: Audit,
}

impl Net {
    /// Starts the background maintenance tasks. `main` is the address of the main port.
    ///
    /// `acceptor` is passed in because the replica already needs it during bootstrap, to serve
    /// requests before joining a cluster.
    pub(crate) fn start(
        tasks: &Supervisor,
        acceptor: Acceptor,
        main: SocketAddr,
        listeners: Listeners,
        peers: &Peers,
    ) -> Arc<Net> {
        let net = Arc::new(Net {
            address: main,
            listeners,
            accepts_plaintext: match &acceptor.tls {
                Some(tls) => tls.allow_plaintext,
                None => listeners.is_reachable_from_outside(main),
            },
            tls: acceptor.tls,
            connections: acceptor.connections,
            limit: acceptor.limit,
            admission: acceptor.admission,
            audit: acceptor.audit,
        });

        tasks.spawn_restarting(
            "old-connections",
            &net,
            maintenance::close_expired_connections,
        );
        let state = (peers.clone(), Arc::clone(&net.limit));
        tasks.spawn_restarting("reserved-connections", &state, |(peers, limit)| {
            maintenance::reserve_for_replicas(peers, limit)
        });
        tasks.spawn_restarting(
            "memory",
            &net.admission,
            admission::memory_overload::watch_memory,
        );

        net
    }
}
