//! A local xDS relay that lets the child's gRPC clients work without a bootstrap file.
//!
//! A gRPC bootstrap config must contain an xDS address. That address has to be fetched from the
//! registry, but the child must be able to start while the registry is down. The bootstrap
//! therefore points to a loopback port, and the relay forwards each connection to a replica. The
//! relay also provides failover for the Go and Java clients, which only accept one address.
//!
//! A Unix socket wouldn't work. gRPC for Python and Java would send the socket's path as the
//! `:authority`, which isn't valid HTTP/2.

use std::env;
use std::net::Ipv4Addr;
use std::time::Duration;

use rand::seq::SliceRandom;
use rustix::process::geteuid;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::either::Either;
use tokio_util::task::AbortOnDropHandle;
use trimtab_admin::AdminClient;
use trimtab_tls::connect::{ClientStream, ConnectError, connect};
use trimtab_tls::{Credentials, Expected, RoleMapping};

use crate::args::GlobalArgs;
use crate::commands::run::connections;
use crate::commands::xds;
use crate::error::CliError;
use crate::output::Output;

/// Tells gRPC where its bootstrap file is. [`CONTENT_VARIABLE`] provides the bootstrap inline.
const FILE_VARIABLE: &str = "GRPC_XDS_BOOTSTRAP";
const CONTENT_VARIABLE: &str = "GRPC_XDS_BOOTSTRAP_CONFIG";

/// Per-replica connect timeout, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// TCP keepalive interval, used to detect dead hosts.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Backoff after a failed `accept`, such as when the process runs out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A running relay. Dropping it closes its connections.
#[derive(Debug)]
pub(super) struct XdsRelay {
    bootstrap: String,
    _task: AbortOnDropHandle<()>,
}

/// Connects to the xDS port of any replica.
struct Replicas {
    admin: AdminClient,
    credentials: Option<Credentials>,
    output: Output,
    /// The replicas' xDS addresses. Fetched on the first connection, so a child that doesn't use
    /// xDS never triggers the request.
    addresses: Vec<String>,
    has_warned: bool,
}

impl XdsRelay {
    /// Starts the relay without contacting the registry, or returns `None` if the environment
    /// already provides a bootstrap.
    ///
    /// # Errors
    /// Fails if the port can't be bound, or if the endpoints or certificate are invalid.
    pub(super) async fn start(
        global: &GlobalArgs,
        output: Output,
        id: &str,
        zone: &str,
        part_of: &str,
    ) -> Result<Option<XdsRelay>, CliError> {
        if [FILE_VARIABLE, CONTENT_VARIABLE]
            .iter()
            .any(|name| env::var_os(name).is_some())
        {
            return Ok(None);
        }

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let replicas = Replicas {
            admin: AdminClient::new(global.replicas()?),
            credentials: global.credentials()?,
            output,
            addresses: Vec::new(),
            has_warned: false,
        };
        Ok(Some(XdsRelay {
            bootstrap: xds::bootstrap_for_relay(global, address, id, zone, part_of)?.to_string(),
            _task: AbortOnDropHandle::new(tokio::spawn(serve(listener, replicas))),
        }))
    }

    /// Returns the environment variable that passes the bootstrap to the child.
    pub(super) fn variable(&self) -> (&'static str, String) {
        (CONTENT_VARIABLE, self.bootstrap.clone())
    }
}

/// Relays each connection to a replica. If none is reachable, closes the connection so that the
/// client retries with backoff.
async fn serve(listener: TcpListener, mut replicas: Replicas) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        // Reap finished tasks so that the set doesn't grow without bound.
        while connections.try_join_next().is_some() {}

        if replicas.is_authorized(&client).await
            && let Some(mut replica) = replicas.connect().await
        {
            // Best effort: without `TCP_NODELAY`, small messages are merely delayed.
            let _ = client.set_nodelay(true);
            connections.spawn(async move { copy_bidirectional(&mut client, &mut replica).await });
        }
    }
}

impl Replicas {
    /// Returns whether `client` may use the relay.
    ///
    /// With TLS, relayed connections authenticate with the instance's certificate. Access is then
    /// limited to the user running this process, since that user can already read the private key.
    async fn is_authorized(&self, client: &TcpStream) -> bool {
        let (Ok(client_address), Ok(relay_address)) = (client.peer_addr(), client.local_addr())
        else {
            return false;
        };
        self.credentials.is_none()
            || connections::owner(client_address, relay_address).await == Some(geteuid().as_raw())
    }

    /// Connects to any replica, refreshing the address list only if no known address is reachable.
    async fn connect(&mut self) -> Option<ClientStream> {
        if let Some(stream) = self.connect_to_known().await {
            return Some(stream);
        }

        let status = self.admin.cluster_status().await.ok()?;
        self.addresses = status
            .replicas
            .into_iter()
            .map(|replica| replica.xds_address)
            .filter(|address| !address.is_empty())
            .collect();
        if self.addresses.is_empty() && !self.has_warned {
            self.has_warned = true;
            self.output.warn(
                "the application uses an xds: target, but no replica serves xDS. Start the \
                 replicas with --xds IP:PORT",
            );
        }
        self.connect_to_known().await
    }

    async fn connect_to_known(&mut self) -> Option<ClientStream> {
        // Try the replicas in random order. A hung replica still accepts connections, so with a
        // fixed order every retry could reach that same replica.
        self.addresses.shuffle(&mut rand::rng());
        for address in &self.addresses {
            if let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT, self.connect_to(address)).await {
                return Some(stream);
            }
        }
        None
    }

    async fn connect_to(&self, address: &str) -> Result<ClientStream, ConnectError> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        SockRef::from(&stream).set_tcp_keepalive(
            &TcpKeepalive::new()
                .with_time(KEEPALIVE_INTERVAL)
                .with_interval(KEEPALIVE_INTERVAL),
        )?;

        let Some(credentials) = &self.credentials else {
            return Ok(Either::Right(stream));
        };
        let roles = RoleMapping::new(credentials.current().identity(), &[]).unwrap_or_default();
        let (host, _) = address.rsplit_once(':').unwrap_or_default();
        let expected = Expected::Replica { roles, id: None };
        Ok(Either::Left(
            connect(stream, host, credentials, expected).await?,
        ))
    }
}
