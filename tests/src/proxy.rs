//! A TCP load balancer, which can be slow.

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

/// Passes each new connection to the next target. Dropping it closes its port and all its
/// connections.
#[derive(Debug)]
pub struct Proxy {
    server: Server,
    /// The first target gets the next connection.
    targets: Arc<Mutex<Vec<String>>>,
}

/// How slow each connection of a proxy is.
#[derive(Clone, Copy, Debug, Default)]
pub struct Throttle {
    /// The time until the first bytes pass.
    pub handshake: Duration,
    /// The speed in each direction. `None`: no limit.
    pub bytes_per_second: Option<u32>,
}

impl Proxy {
    /// Starts a proxy at an unused address.
    pub fn start(targets: &[&str]) -> Proxy {
        Proxy::start_throttled(targets, Throttle::default())
    }

    /// As [`Proxy::start`], with slow connections.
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

    /// The address that the proxy listens on.
    pub fn address(&self) -> String {
        self.server.address()
    }

    /// Replaces the targets of new connections. The next connection goes to the first of them.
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
