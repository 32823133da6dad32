//! Gives the gRPC clients of the program a way to the registry, without a bootstrap file.
//!
//! A bootstrap must name the xDS address of the registry, and only the registry knows that address.
//! The program must also start while the registry is away. So its bootstrap names a loopback port
//! of this process, which relays each connection to a replica. This also lets the clients in Go and
//! Java, which accept only one address, use all replicas.
//!
//! A Unix socket does not work: gRPC for Python and Java would send its path as the authority of
//! each request, which is not valid HTTP/2.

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

/// The variables from which gRPC reads the path of its bootstrap, and the bootstrap itself.
const FILE_VARIABLE: &str = "GRPC_XDS_BOOTSTRAP";
const CONTENT_VARIABLE: &str = "GRPC_XDS_BOOTSTRAP_CONFIG";

/// The time limit for a connection to one replica, with its TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The time between TCP keepalives, by which the relay notices that a machine is gone.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// The pause after a failed `accept`, for example while the process has too many open files.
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
    /// The xDS addresses of the replicas. They are fetched when the program first connects, so a
    /// program without gRPC causes no request.
    addresses: Vec<String>,
    has_warned: bool,
}

impl XdsRelay {
    /// Starts the relay without contacting the registry. `None` if a bootstrap is set already.
    ///
    /// # Errors
    /// The port cannot be opened.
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

    /// The environment variable for the program.
    pub(super) fn variable(&self) -> (&'static str, String) {
        (CONTENT_VARIABLE, self.bootstrap.clone())
    }
}

/// Relays each connection to a replica. If no replica answers, the connection of the client is
/// closed, and the client retries with a backoff.
async fn serve(listener: TcpListener, mut replicas: Replicas) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        // Remove the tasks of closed connections, or the set would grow without limit.
        while connections.try_join_next().is_some() {}

        if replicas.is_authorized(&client).await
            && let Some(mut replica) = replicas.connect().await
        {
            // An error is ignored, because without this option small messages are only delayed.
            let _ = client.set_nodelay(true);
            connections.spawn(async move { copy_bidirectional(&mut client, &mut replica).await });
        }
    }
}

impl Replicas {
    /// Whether a client may use the relay. With TLS, a client acts with the certificate of the
    /// instance. So the client must run as the same user as this process, who can read the key
    /// anyway.
    async fn is_authorized(&self, client: &TcpStream) -> bool {
        let (Ok(client_address), Ok(relay_address)) = (client.peer_addr(), client.local_addr())
        else {
            return false;
        };
        self.credentials.is_none()
            || connections::owner(client_address, relay_address).await == Some(geteuid().as_raw())
    }

    /// Connects to any replica. Asks the registry for the addresses only if no known address
    /// answers.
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
                "the program calls an xds: target, but no replica serves xDS. Start the replicas \
                 with --xds IP:PORT",
            );
        }
        self.connect_to_known().await
    }

    async fn connect_to_known(&mut self) -> Option<ClientStream> {
        // A replica that hangs still accepts connections, so with a fixed order every retry would
        // reach the same hanging replica.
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
                .with_time(KEEPALIVE)
                .with_interval(KEEPALIVE),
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
