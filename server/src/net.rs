//! Connections of clients: accept, TLS handshake, HTTP settings, timeouts, and admission.
//!
//! [`listener`] follows a connection from its socket to its end. The numbers are in
//! `admission::limits`.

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

/// The ports and connections of a replica, for the other parts of the server.
#[derive(Debug)]
pub(crate) struct Net {
    /// The address of the main port.
    pub(crate) address: SocketAddr,
    pub(crate) listeners: Listeners,
    /// `None`: connections have no TLS.
    pub(crate) tls: Option<Arc<TlsSettings>>,
    /// Whether other machines can connect without TLS, and then have all rights.
    pub(crate) accepts_plaintext: bool,
    pub(crate) connections: OpenConnections,
    pub(crate) limit: Arc<ConnectionLimit>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) audit: Audit,
}

impl Net {
    /// The acceptor exists before the other parts, because a replica without a cluster serves
    /// requests too. `main` is the address of the main port.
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

        tasks.restarting(
            "old-connections",
            &net,
            maintenance::close_expired_connections,
        );
        let state = (peers.clone(), Arc::clone(&net.limit));
        tasks.restarting("reserved-connections", &state, |(peers, limit)| {
            maintenance::reserve_for_replicas(peers, limit)
        });
        tasks.restarting(
            "memory",
            &net.admission,
            admission::memory_overload::watch_memory,
        );

        net
    }
}
