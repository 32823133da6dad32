//! Accepts the connections of a port, and follows each one until it is closed.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::yield_now;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tracing::{Instrument as _, debug, debug_span};
use trimtab_tls::accept::ServerStream;

use crate::audit::Audit;
use crate::auth::client_connection::ClientConnection;
use crate::auth::open_connections::{Entry, OpenConnections};
use crate::auth::tls_settings::TlsSettings;
use crate::net::admission::connection::Admission;
use crate::net::admission::limits::{PING_INTERVAL, TCP_KEEPALIVE_TIME};
use crate::net::admission::rejection::CloseReason;
use crate::net::connection_limit::ConnectionLimit;
use crate::net::eviction_pool::Permit;
use crate::net::handshake::handshake;
use crate::net::http::Http;
use crate::net::port::Port;
use crate::net::slow_clients;

/// What all ports of a replica share. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Acceptor {
    pub(crate) limit: Arc<ConnectionLimit>,
    pub(crate) admission: Arc<Admission>,
    /// `None`: connections have no TLS.
    pub(crate) tls: Option<Arc<TlsSettings>>,
    pub(crate) connections: OpenConnections,
    pub(crate) audit: Audit,
}

/// One port.
struct Listener {
    acceptor: Acceptor,
    http: Http,
    raft_runtime: Handle,
    tasks: TaskTracker,
}

/// The permits of one connection.
#[derive(Default)]
struct Permits {
    _socket: Option<OwnedSemaphorePermit>,
    /// The permit for the TLS handshake. It is released when the handshake is done.
    handshake: Option<Permit>,
    /// The permit that another connection can take over. `None` if this connection cannot be
    /// evicted.
    evictable: Option<Permit>,
}

impl Acceptor {
    /// Accepts connections until `closing`. Returns when all of them have ended. Connections of
    /// other replicas run on `raft_runtime`. Without TLS, no client is known as a replica.
    pub(crate) async fn serve(
        self,
        mut sockets: TcpListener,
        port: Port,
        routes: Routes,
        raft_runtime: Handle,
        closing: CancellationToken,
    ) {
        // The connections also end when this future is dropped.
        let draining = closing.child_token();
        let _end = draining.clone().drop_guard();

        let listener = Arc::new(Listener {
            acceptor: self,
            http: Http {
                port,
                routes: routes.prepare(),
                main_runtime: Handle::current(),
                draining,
            },
            raft_runtime,
            tasks: TaskTracker::new(),
        });

        let accepting = listener.accept(&mut sockets);
        closing.run_until_cancelled(accepting).await;

        drop(sockets);
        listener.tasks.close();
        listener.tasks.wait().await;
    }
}

impl Listener {
    async fn accept(self: &Arc<Self>, sockets: &mut TcpListener) {
        loop {
            // One connection in each round of the runtime, as with nginx's `multi_accept off`.
            // Thousands of handshakes at once would all end late, and would delay the keepalives
            // of open connections. The others wait in the accept queue, where they cost nothing.
            yield_now().await;

            // Unlike Tokio's `accept`, axum's returns no error. It waits and tries again, for
            // example when the process has no free file descriptor.
            let (socket, from) = axum::serve::Listener::accept(sockets).await;
            let Some(permits) = self.acquire(from).await else {
                self.count(CloseReason::Limit);
                continue;
            };

            // Setting an option fails only if the connection is closed already, so errors are
            // ignored.
            let _ = socket.set_nodelay(true);
            let keepalive = TcpKeepalive::new().with_time(TCP_KEEPALIVE_TIME);
            let _ =
                SockRef::from(&socket).set_tcp_keepalive(&keepalive.with_interval(PING_INTERVAL));

            let listener = Arc::clone(self);
            let task = async move {
                debug!("connection accepted");
                let opening = listener.open(socket, from, permits);
                if let Some(Err(close)) = listener.http.draining.run_until_cancelled(opening).await
                {
                    listener.count(close);
                }
            };
            let span = debug_span!("connection", port = ?self.http.port, remote = %from);
            self.tasks.spawn(task.instrument(span));
        }
    }

    /// Acquires the permits that a new connection needs before its client is known. Returns `None`
    /// if the connection must be refused.
    async fn acquire(&self, from: SocketAddr) -> Option<Permits> {
        let limit = &self.acceptor.limit;
        let host = from.ip().to_canonical();

        let mut permits = Permits::default();
        if self.http.port == Port::Http {
            permits.evictable = Some(limit.acquire_http(host).await?);
            return Some(permits);
        }

        permits._socket = Some(limit.acquire_socket(host).await?);
        if self.acceptor.tls.is_some() {
            let is_under_pressure = self.acceptor.admission.is_under_pressure();
            permits.handshake = Some(limit.acquire_handshake(host, is_under_pressure).await?);
        }
        Some(permits)
    }

    /// The permits that a client with a certificate gets on the main port, if any are free.
    async fn acquire_as_identity(&self, client: &ClientConnection) -> Option<Permits> {
        client.identity()?;

        let limit = &self.acceptor.limit;
        let host = client.address.ip().to_canonical();
        let mut permits = Permits {
            _socket: Some(limit.acquire_socket(host).await?),
            ..Permits::default()
        };
        if client.is_tenant() {
            permits.evictable = Some(limit.acquire_tenant(client).await?);
        }
        Some(permits)
    }

    /// Identifies the client, and starts the task that serves it. Returns an error if the client is
    /// not trusted or gets no permit.
    async fn open(
        self: &Arc<Self>,
        socket: TcpStream,
        from: SocketAddr,
        mut permits: Permits,
    ) -> Result<(), CloseReason> {
        let acceptor = &self.acceptor;
        let port = self.http.port;

        let (socket, entry) = match &acceptor.tls {
            None => {
                let client = ClientConnection::plaintext(from);
                (Either::Right(socket), acceptor.connections.add(client))
            }
            Some(tls) => self.open_tls(socket, from, tls, &mut permits).await?,
        };

        if port == Port::Http {
            entry.client.add_use(|| "HTTP".to_owned());
            // Clients without a certificate can evict any connection of the port's own pool. So a
            // client with a certificate changes to permits of the main port, if any are free.
            if let Some(protected) = self.acquire_as_identity(&entry.client).await {
                permits = protected;
            }
        } else if entry.client.is_tenant() {
            let permit = acceptor.limit.acquire_tenant(&entry.client).await;
            permits.evictable = Some(permit.ok_or(CloseReason::Limit)?);
        }

        let runtime = if entry.client.is_replica() {
            &self.raft_runtime
        } else {
            &self.http.main_runtime
        };
        let serving = Arc::clone(self).serve(Box::new(socket), entry, permits);
        self.tasks.spawn_on(serving.in_current_span(), runtime);
        Ok(())
    }

    /// Runs the TLS handshake, and adds the client to the open connections. Another connection can
    /// evict this one during the handshake.
    async fn open_tls(
        &self,
        socket: TcpStream,
        from: SocketAddr,
        tls: &TlsSettings,
        permits: &mut Permits,
    ) -> Result<(ServerStream, Entry), CloseReason> {
        let acceptor = &self.acceptor;
        let port = self.http.port;

        let before = tls.credentials.current();
        let (socket, client) = tokio::select! {
            biased;
            () = evicted(&mut permits.handshake) => return Err(CloseReason::HandshakeEvicted),
            () = evicted(&mut permits.evictable) => return Err(CloseReason::Evicted),
            done = handshake(socket, from, port, tls, &acceptor.audit) => {
                done.ok_or(CloseReason::HandshakeFailed)?
            }
        };
        permits.handshake = None;

        // A revocation or the removal of a CA closes only connections that are listed. One that
        // happened during the handshake has missed this client, so the client is checked again
        // after it is listed.
        let entry = acceptor.connections.add(client);
        let after = tls.credentials.current();
        let is_trusted = Arc::ptr_eq(&before, &after) || entry.client.is_accepted_by(&after);
        if !is_trusted || entry.client.is_revoked(&tls.credentials) {
            return Err(CloseReason::Certificate);
        }

        Ok((socket, entry))
    }

    /// Serves the connection until it ends or must be closed. The socket is boxed, because the task
    /// would otherwise have room for it several times.
    async fn serve(
        self: Arc<Self>,
        socket: Box<ServerStream>,
        mut entry: Entry,
        mut permits: Permits,
    ) {
        let connection = self.acceptor.admission.connect(Arc::clone(&entry.client));
        let close = tokio::select! {
            () = self.http.serve(socket, &connection) => {
                debug!("connection closed");
                return;
            }
            () = entry.closed() => CloseReason::Certificate,
            () = evicted(&mut permits.evictable) => CloseReason::Evicted,
            () = slow_clients::wait_until_too_slow(&connection) => CloseReason::Slow,
        };

        if close != CloseReason::Certificate {
            connection.record_lost_callers();
        }
        self.count(close);
    }

    fn count(&self, close: CloseReason) {
        debug!(reason = ?close, "connection closed");
        self.acceptor.admission.rejections.count_close(close);
    }
}

/// Returns when the permit is evicted. Without a permit, it never returns.
async fn evicted(permit: &mut Option<Permit>) {
    match permit {
        Some(permit) => permit.evicted().await,
        None => pending().await,
    }
}
