//! Accepts the connections of all TCP listeners: TLS, the connection limit, and places reserved for
//! other replicas.
//!
//! A caller that leaks connections could otherwise use up all file descriptors. Then the replicas
//! could not reach each other.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::serve::Listener;
use parking_lot::{Mutex, MutexGuard};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::either::Either;
use tracing::{debug, warn};
use trimtab_tls::Identity;
use trimtab_tls::accept::{AcceptOptions, RefusedClient, ServerStream, accept, client_chain};

use self::places::{Place, Places};
use crate::admission::read_queue::ReadQueue;
use crate::audit::{Audit, ClientRequest};
use crate::auth::client_connection::ClientConnection;
use crate::auth::tls_settings::{Dialer, TlsSettings};
use crate::net::connection::Connection;
use crate::net::memory_limit::MemoryLimit;
use crate::net::open_connections::OpenConnections;

mod places;

/// File descriptors reserved for the replica itself: data files, connections to other replicas, DNS
/// and metrics. At most half of the limit.
const OWN_FILES: u64 = 256;

/// Maximum number of hosts with reserved connections: twice the size of a cluster.
const REPLICA_HOSTS_MAX: usize = 64;

/// Connections reserved for each replica host. A replica needs two. Callers on the same host can
/// use them too.
const PERMITS_PER_REPLICA_HOST: usize = 8;

/// Connections that only operators, replicas and handshakes can use, at most a quarter of all. So
/// an operator can connect to revoke those that use all others, also during a flood of handshakes.
const PRIORITY_PERMITS: usize = 512;

/// Sockets that may be open above a separate limit.
const SEPARATE_EXTRA_SOCKETS: usize = 8;

/// TCP keepalive, which detects hosts that disappeared. HTTP/2 pings do the same, but only after
/// the client's first request.
const TCP_KEEPALIVE_TIME: Duration = Duration::from_secs(60);
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Minimum time between two warnings about refused connections.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Time for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of unfinished TLS handshakes of a listener. Beyond it, the oldest one ends, of
/// the host with most of them. Each uses up to 80 KB.
const HANDSHAKES_MAX: usize = 4_096;

pub(crate) type SocketPermit = Option<OwnedSemaphorePermit>;

/// What a listener is for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Port {
    /// Clients and other replicas.
    Main,
    /// Clients of xDS. They may have no certificate, if the settings allow it.
    Xds,
    /// Prometheus. The same applies.
    Metrics,
}

/// The connections of all gRPC listeners, counted together. Clones share the count.
#[derive(Clone, Debug)]
pub struct ConnectionLimit {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    max: usize,
    permits: Arc<Semaphore>,
    /// One for each open socket. A connection loses its place at once, but its socket is closed
    /// when its task runs.
    sockets: Arc<Semaphore>,
    replica_permits: Mutex<VecDeque<(IpAddr, Arc<Semaphore>)>>,
    places: Places,
    /// `None`: connections have no TLS.
    tls: Option<Arc<TlsSettings>>,
    open: OpenConnections,
    memory: MemoryLimit,
    reads: ReadQueue,
    /// Records refused requests.
    audit: Audit,
    warned_at: Mutex<Option<Instant>>,
}

impl ConnectionLimit {
    /// Creates a limit for a process that may open `files` file descriptors.
    pub fn new(files: u64, tls: Option<Arc<TlsSettings>>, audit: Audit) -> Self {
        let own = OWN_FILES.min(files / 2);
        let max = usize::try_from(files - own).unwrap_or(usize::MAX);
        // For the reserved connections of replicas, and for those that are about to be closed.
        let extra_sockets = (own / 3) as usize;
        let open = OpenConnections::default();
        Self::with(
            max,
            extra_sockets,
            tls,
            MemoryLimit::new(open.clone()),
            open,
            audit,
        )
    }

    /// A separate limit, with the same TLS settings and the same list of connections.
    pub(crate) fn separate(&self, max: usize) -> Self {
        let inner = &self.inner;
        Self::with(
            max,
            SEPARATE_EXTRA_SOCKETS,
            inner.tls.clone(),
            inner.memory.clone(),
            inner.open.clone(),
            inner.audit.clone(),
        )
    }

    fn with(
        max: usize,
        extra_sockets: usize,
        tls: Option<Arc<TlsSettings>>,
        memory: MemoryLimit,
        open: OpenConnections,
        audit: Audit,
    ) -> Self {
        let max = max.min(Semaphore::MAX_PERMITS);
        let sockets = (max + extra_sockets).min(Semaphore::MAX_PERMITS);
        Self {
            inner: Arc::new(Inner {
                max,
                permits: Arc::new(Semaphore::new(max)),
                sockets: Arc::new(Semaphore::new(sockets)),
                replica_permits: Mutex::default(),
                places: Places::default(),
                tls,
                memory,
                reads: ReadQueue::default(),
                open,
                audit,
                warned_at: Mutex::default(),
            }),
        }
    }

    /// Open connections, without those that use a reservation.
    pub fn open(&self) -> usize {
        self.inner.max - self.inner.permits.available_permits()
    }

    /// `None`: connections have no TLS.
    pub(crate) fn tls(&self) -> Option<&TlsSettings> {
        self.inner.tls.as_deref()
    }

    /// Opens connections to other replicas, with the same TLS settings.
    pub(crate) fn dialer(&self) -> Dialer {
        Dialer(self.inner.tls.clone())
    }

    /// Closes the connections of these identities, and refuses new ones. Accepts all others.
    pub(crate) fn revoke<'a>(&self, identities: impl Iterator<Item = &'a str>) {
        let Some(tls) = &self.inner.tls else { return };
        let always = tls.revoked.iter().cloned();
        let revoked = identities.map(Into::into).chain(always).collect();
        tls.credentials.set_revoked(revoked);
        let is_revoked = |client: &ClientConnection| client.is_revoked(&tls.credentials);
        self.inner.open.close(is_revoked);
    }

    /// The revoked identities. `None`: connections have no TLS.
    pub(crate) fn revoked(&self) -> Option<watch::Receiver<HashSet<Identity>>> {
        Some(self.tls()?.credentials.revoked())
    }

    pub(crate) fn audit(&self) -> &Audit {
        &self.inner.audit
    }

    /// The open connections of all listeners.
    pub fn clients(&self) -> &OpenConnections {
        &self.inner.open
    }

    pub(crate) fn memory(&self) -> &MemoryLimit {
        &self.inner.memory
    }

    /// The queue of reads that take long.
    pub(crate) fn reads(&self) -> &ReadQueue {
        &self.inner.reads
    }

    /// The maximum of [`ConnectionLimit::open`].
    pub fn max(&self) -> usize {
        self.inner.max
    }

    /// Reserves connections for the replica at this `host:port`.
    pub async fn reserve_for_address(&self, address: &str) {
        // If the name cannot be resolved now, the caller tries again later.
        for found in lookup_host(address).await.into_iter().flatten() {
            self.reserve_for_host(found.ip());
        }
    }

    /// Reserves connections for a host that runs another replica.
    pub fn reserve_for_host(&self, host: IpAddr) {
        let host = host.to_canonical();
        let mut replica_permits = locked(&self.inner.replica_permits);
        if replica_permits.iter().any(|(known, _)| *known == host) {
            return;
        }
        if replica_permits.len() == REPLICA_HOSTS_MAX {
            replica_permits.pop_front();
        }
        replica_permits.push_back((host, Arc::new(Semaphore::new(PERMITS_PER_REPLICA_HOST))));
    }

    /// Wraps a listener.
    pub(crate) fn limit(&self, listener: TcpListener, port: Port) -> LimitedListener {
        LimitedListener {
            listener,
            port,
            handshakes: JoinSet::new(),
            connection_limit: self.clone(),
        }
    }

    /// Accepts a connection when the process may open another socket. Keep the permit until the
    /// socket is closed.
    pub(crate) async fn accept(
        &self,
        listener: &mut TcpListener,
    ) -> (TcpStream, SocketAddr, SocketPermit) {
        // It fails only for a closed semaphore.
        let permit = Arc::clone(&self.inner.sockets).acquire_owned().await.ok();
        // Waits before it tries again when there are no file descriptors.
        let (socket, from) = Listener::accept(listener).await;
        (socket, from, permit)
    }

    /// A place for a connection from this host. The connection must end when the receiver returns:
    /// a new one got the place.
    pub(crate) fn place(&self, host: IpAddr) -> Option<(Place, oneshot::Receiver<()>)> {
        let permit = self.acquire(host)?;
        Some(self.inner.places.begin(host, permit))
    }

    /// A connection whose TLS handshake is done. `None` if a new one got its place.
    fn connection(
        &self,
        socket: ServerStream,
        client: ClientConnection,
        port: Port,
        (place, ended, socket_permit): (Place, oneshot::Receiver<()>, SocketPermit),
    ) -> Option<Connection<ServerStream>> {
        let open = &self.inner.open;
        if port == Port::Metrics {
            // Prometheus sends no gRPC request, which would name its use.
            client.add_use(|| "metrics".to_owned());
            let connection =
                Connection::new(socket, client, open, Box::new((place, socket_permit)));
            return Some(connection.closed_by(ended));
        }
        let permit = place.keep()?;
        Some(Connection::new(
            socket,
            client,
            open,
            Box::new((permit, socket_permit)),
        ))
    }

    fn acquire(&self, host: IpAddr) -> Option<OwnedSemaphorePermit> {
        let host = host.to_canonical();
        let free = || Arc::clone(&self.inner.permits).try_acquire_owned().ok();
        let reserved = || {
            let replica_permits = locked(&self.inner.replica_permits);
            let (_, permits) = replica_permits.iter().find(|(known, _)| *known == host)?;
            Arc::clone(permits).try_acquire_owned().ok()
        };
        let permit = free().or_else(reserved).or_else(|| {
            self.inner.places.end_one();
            free()
        });
        if permit.is_none() {
            self.log_refusal(host);
        }
        permit
    }

    /// Whether the new connection of this client may stay. The last places are for operators and
    /// replicas.
    fn admit(&self, client: &ClientConnection) -> bool {
        let inner = &self.inner;
        if inner.open.is_refused(client) {
            return false;
        }
        let reserved = PRIORITY_PERMITS.min(inner.max / 4);
        let is_admitted = inner.open.admit(client, inner.max - reserved);
        if !is_admitted {
            self.log_refusal(client.address.ip());
        }
        is_admitted
    }

    fn log_refusal(&self, host: IpAddr) {
        let mut warned_at = locked(&self.inner.warned_at);
        if warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            *warned_at = Some(Instant::now());
            warn!(
                connections = self.inner.max,
                %host,
                "connections are refused: the maximum number is open"
            );
        }
    }
}

/// A listener that closes connections above the limit.
#[derive(Debug)]
pub(crate) struct LimitedListener {
    listener: TcpListener,
    port: Port,
    /// TLS handshakes in progress. A slow client does not delay others.
    handshakes: JoinSet<Option<Connection<ServerStream>>>,
    connection_limit: ConnectionLimit,
}

impl Listener for LimitedListener {
    type Io = Connection<ServerStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        loop {
            let (socket, from, open) = tokio::select! {
                accepted = self.connection_limit.accept(&mut self.listener) => accepted,
                Some(done) = self.handshakes.join_next() => match done {
                    Ok(Some(connection)) => {
                        let from = connection.client().address;
                        return (connection, from);
                    }
                    _ => continue,
                },
            };
            if self.handshakes.len() >= HANDSHAKES_MAX {
                self.connection_limit.inner.places.end_one();
            }
            let Some((place, mut ended)) = self.connection_limit.place(from.ip()) else {
                continue;
            };
            // Fails only for a connection that is closed already.
            let _ = socket.set_nodelay(true);
            let keepalive = TcpKeepalive::new().with_time(TCP_KEEPALIVE_TIME);
            let _ = SockRef::from(&socket)
                .set_tcp_keepalive(&keepalive.with_interval(TCP_KEEPALIVE_INTERVAL));
            let (limit, port) = (self.connection_limit.clone(), self.port);
            let Some(tls) = limit.inner.tls.clone() else {
                let client = ClientConnection::plain_text(from);
                let socket = Either::Right(socket);
                match limit.connection(socket, client, port, (place, ended, open)) {
                    Some(connection) => return (connection, from),
                    None => continue,
                }
            };
            self.handshakes.spawn(async move {
                let before = tls.credentials.current();
                let (socket, client) = tokio::select! {
                    done = handshake(socket, from, port, &tls, limit.audit().clone()) => done?,
                    _ = &mut ended => return None,
                };
                let connection = limit.connection(socket, client, port, (place, ended, open))?;
                // Since the handshake, the client may have been revoked, or its CA removed.
                let (client, now) = (connection.client(), tls.credentials.current());
                let is_accepted = Arc::ptr_eq(&before, &now) || client.is_accepted_by(&now);
                let is_accepted = is_accepted && !client.is_revoked(&tls.credentials);
                // The places for metrics are separate.
                let has_place = || port == Port::Metrics || limit.admit(&client);
                (is_accepted && has_place()).then_some(connection)
            });
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

async fn handshake(
    socket: TcpStream,
    from: SocketAddr,
    port: Port,
    tls: &TlsSettings,
    audit: Audit,
) -> Option<(ServerStream, ClientConnection)> {
    let options = AcceptOptions {
        protocol: match port {
            Port::Main | Port::Xds => "h2",
            Port::Metrics => "http/1.1",
        },
        allow_anonymous: tls.allow_anonymous && port != Port::Main,
        allow_plain_text: tls.allow_plain_text,
    };
    match timeout(HANDSHAKE_TIMEOUT, accept(socket, &tls.credentials, options)).await {
        Ok(Ok((socket @ Either::Left(_), certificate))) => {
            let chain = client_chain(&socket);
            let client = ClientConnection::over_tls(from, certificate, chain, tls, audit);
            Some((socket, client))
        }
        Ok(Ok((socket, _))) => Some((socket, ClientConnection::plain_text(from))),
        Ok(Err(error)) => {
            debug!(%from, %error, "TLS handshake failed");
            let client = error.get_ref();
            if let Some(client) = client.and_then(|source| source.downcast_ref::<RefusedClient>()) {
                audit.request(|| ClientRequest {
                    identity: client.identity.to_string(),
                    is_refused: true,
                    request: "connection".to_owned(),
                    service: None,
                    address: from,
                });
            }
            None
        }
        Err(_) => None,
    }
}

/// Raises this process's limit of open files to the maximum, and returns it. The usual limit is
/// meant for programs that use `select`.
#[cfg(unix)]
pub fn raise_file_limit() -> u64 {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    // If it fails, the old limit stays.
    let _ = setrlimit(Resource::Nofile, raised);
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// The number of files that this process may open.
#[cfg(not(unix))]
pub fn raise_file_limit() -> u64 {
    u64::MAX
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(last: u8) -> IpAddr {
        IpAddr::from([127, 0, 0, last])
    }

    #[test]
    fn limit_reserves_files_for_the_replica() {
        assert_eq!(
            ConnectionLimit::new(1_024, None, Audit::default()).max(),
            768
        );
        assert_eq!(ConnectionLimit::new(100, None, Audit::default()).max(), 50);
        assert_eq!(
            ConnectionLimit::new(u64::MAX, None, Audit::default()).max(),
            Semaphore::MAX_PERMITS
        );
    }

    #[test]
    fn connection_above_the_limit_is_refused_unless_its_host_has_a_reservation() {
        let connection_limit = ConnectionLimit::new(4, None, Audit::default());
        let first = connection_limit.acquire(host(1)).expect("a place");
        let _second = connection_limit.acquire(host(1)).expect("a place");
        assert_eq!(connection_limit.open(), 2);
        assert!(connection_limit.acquire(host(2)).is_none());
        connection_limit.reserve_for_host(host(2));
        let of_replica = connection_limit.acquire(host(2));
        assert!(of_replica.is_some());
        assert!(connection_limit.acquire(host(1)).is_none());
        drop(first);
        assert!(connection_limit.acquire(host(1)).is_some());
    }

    #[test]
    fn reservation_of_a_host_is_bounded() {
        let connection_limit = ConnectionLimit::new(0, None, Audit::default());
        connection_limit.reserve_for_host(host(1));
        connection_limit.reserve_for_host(host(2));
        let leaked: Vec<_> = (0..100)
            .map_while(|_| connection_limit.acquire(host(1)))
            .collect();
        assert_eq!(leaked.len(), PERMITS_PER_REPLICA_HOST);
        assert!(connection_limit.acquire(host(2)).is_some());
    }

    #[test]
    fn oldest_reservation_is_dropped_above_the_maximum() {
        let connection_limit = ConnectionLimit::new(0, None, Audit::default());
        for last in 0..=REPLICA_HOSTS_MAX as u8 {
            connection_limit.reserve_for_host(host(last));
            connection_limit.reserve_for_host(host(last));
        }
        assert!(connection_limit.acquire(host(0)).is_none());
        assert!(connection_limit.acquire(host(1)).is_some());
    }
}
