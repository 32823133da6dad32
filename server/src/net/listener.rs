//! Accepts connections on a port and manages their lifecycle.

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

/// Accepts connections, using state shared by all of a replica's ports. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Acceptor {
    pub(crate) limit: Arc<ConnectionLimit>,
    pub(crate) admission: Arc<Admission>,
    /// `None` if TLS is disabled.
    pub(crate) tls: Option<Arc<TlsSettings>>,
    pub(crate) connections: OpenConnections,
    pub(crate) audit: Audit,
}

/// Per-port state.
struct Listener {
    acceptor: Acceptor,
    http: Http,
    raft_runtime: Handle,
    tasks: TaskTracker,
}

/// The permits held by a connection.
#[derive(Default)]
struct Permits {
    _socket: Option<OwnedSemaphorePermit>,
    /// Held until the TLS handshake completes.
    handshake: Option<Permit>,
    /// The permit that can be revoked to make room for another connection, or `None` if this
    /// connection can't be evicted.
    evictable: Option<Permit>,
}

impl Acceptor {
    /// Accepts connections until `closing` is canceled, then waits for the open ones to finish.
    ///
    /// Connections from other replicas run on `raft_runtime`. This requires TLS, since replicas are
    /// identified by their certificates.
    pub(crate) async fn serve(
        self,
        mut tcp_listener: TcpListener,
        port: Port,
        routes: Routes,
        raft_runtime: Handle,
        closing: CancellationToken,
    ) {
        // Drain the connections even if this future is dropped before `closing` fires.
        let draining = closing.child_token();
        let _drain_guard = draining.clone().drop_guard();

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

        let accepting = listener.accept(&mut tcp_listener);
        closing.run_until_cancelled(accepting).await;

        drop(tcp_listener);
        listener.tasks.close();
        listener.tasks.wait().await;
    }
}

impl Listener {
    async fn accept(self: &Arc<Self>, tcp_listener: &mut TcpListener) {
        loop {
            // Accept one connection per scheduler pass, like nginx's `multi_accept off`. Thousands
            // of concurrent handshakes would slow each other down and delay keepalives on existing
            // connections. A connection costs nothing while it waits in the accept queue.
            yield_now().await;

            // Unlike Tokio's `accept`, axum's backs off and retries on errors, such as running out
            // of file descriptors.
            let (socket, from) = axum::serve::Listener::accept(tcp_listener).await;
            let Some(permits) = self.acquire(from).await else {
                self.record_close(CloseReason::Limit);
                continue;
            };

            // Setting socket options only fails if the connection is already closed, so ignore
            // errors.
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
                    listener.record_close(close);
                }
            };
            let span = debug_span!("connection", port = ?self.http.port, remote = %from);
            self.tasks.spawn(task.instrument(span));
        }
    }

    /// Acquires the permits that a connection needs before authentication, or returns `None` if it
    /// must be rejected.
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

    /// Acquires permits from the main port's pools. Returns `None` if the client has no certificate
    /// or the pools are full.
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

    /// Authenticates the client and spawns a task to serve it.
    ///
    /// Fails if the handshake fails, the client isn't trusted or no permit is available.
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
            // Anonymous clients can evict any connection in the HTTP pool, so move authenticated
            // clients to the main port's pools when there is room.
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

    /// Performs the TLS handshake and registers the connection. Fails early if the connection is
    /// evicted in the meantime.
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

        // The certificate may have been revoked, or its CA removed, during the handshake. Those
        // events only close connections that are already registered, so register this connection
        // and then check the client again.
        let entry = acceptor.connections.add(client);
        let after = tls.credentials.current();
        let is_trusted = Arc::ptr_eq(&before, &after) || entry.client.is_accepted_by(&after);
        if !is_trusted || entry.client.is_revoked(&tls.credentials) {
            return Err(CloseReason::Certificate);
        }

        Ok((socket, entry))
    }

    /// Serves the connection until it ends or has to be closed.
    ///
    /// The socket is boxed so that the future doesn't reserve space for several copies of it.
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
        self.record_close(close);
    }

    fn record_close(&self, close: CloseReason) {
        debug!(reason = ?close, "connection closed");
        self.acceptor.admission.rejections.count_close(close);
    }
}

/// Waits until the permit is evicted. Never completes if `permit` is `None`.
async fn evicted(permit: &mut Option<Permit>) {
    match permit {
        Some(permit) => permit.evicted().await,
        None => pending().await,
    }
}
