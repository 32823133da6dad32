//! A TCP load balancer with optional throttling.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::time::sleep;
use tokio_stream::StreamExt;
use tonic::transport::server::TcpIncoming;

use crate::address::unused_address;
use crate::server::Server;

/// A round-robin TCP proxy. Dropping it closes the listener and all connections.
#[derive(Debug)]
pub struct Proxy {
    server: Server,
    /// Rotated after each connection, so the next target is always first.
    targets: Arc<Mutex<Vec<String>>>,
}

/// Per-connection delay and bandwidth settings.
#[derive(Clone, Copy, Debug, Default)]
pub struct Throttle {
    /// Delay before a new connection starts forwarding data.
    pub handshake: Duration,
    /// Bandwidth limit in each direction, or `None` for unlimited.
    pub bytes_per_second: Option<u32>,
}

impl Proxy {
    /// Starts a proxy at an unused address.
    pub fn start(targets: &[&str]) -> Proxy {
        Proxy::start_throttled(targets, Throttle::default())
    }

    /// Like [`Proxy::start`], but throttles each connection.
    pub fn start_throttled(targets: &[&str], throttle: Throttle) -> Proxy {
        let shared = Arc::default();
        let serve = |incoming| accept(incoming, Arc::clone(&shared), throttle);
        let proxy = Proxy {
            server: Server::start(&unused_address().to_string(), serve),
            targets: shared,
        };
        proxy.set_targets(targets);
        proxy
    }

    /// Returns the listen address.
    pub fn address(&self) -> String {
        self.server.address()
    }

    /// Replaces the targets for new connections, restarting the rotation from the first one.
    pub fn set_targets(&self, targets: &[&str]) {
        let mut current = self.targets.lock();
        *current = targets.iter().map(ToString::to_string).collect();
    }
}

async fn accept(
    mut incoming: TcpIncoming,
    targets: Arc<Mutex<Vec<String>>>,
    throttle: Throttle,
) -> Result<(), Infallible> {
    while let Some(Ok(mut client)) = incoming.next().await {
        let mut targets = targets.lock();
        let Some(target) = targets.first().cloned() else {
            continue;
        };
        targets.rotate_left(1);
        tokio::spawn(async move {
            let mut server = TcpStream::connect(target).await?;
            sleep(throttle.handshake).await;
            server.set_nodelay(true)?;
            let (from_client, to_client) = client.split();
            let (from_server, to_server) = server.split();
            tokio::try_join!(
                copy(from_client, to_server, throttle),
                copy(from_server, to_client, throttle)
            )
        });
    }
    Ok(())
}

async fn copy(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, throttle: Throttle) -> io::Result<()> {
    let mut buffer = vec![0; 8 << 10];
    while let length @ 1.. = from.read(&mut buffer).await? {
        to.write_all(&buffer[..length]).await?;
        if let Some(speed) = throttle.bytes_per_second {
            sleep(Duration::from_secs(length as u64) / speed).await;
        }
    }
    to.shutdown().await
}
