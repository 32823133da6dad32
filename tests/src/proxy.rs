//! A TCP load balancer.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};

use crate::address::unused_address;

/// Passes each new connection to the next target. Dropping it closes its port and all its
/// connections.
///
/// It has its own runtime, so use it in tests that are not async.
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    /// The first target gets the next connection.
    targets: Arc<Mutex<Vec<String>>>,
    _runtime: Runtime,
}

impl Proxy {
    /// Starts a proxy at an unused address.
    ///
    /// # Panics
    /// When it cannot listen.
    pub fn start(targets: &[&str]) -> Proxy {
        let mut runtime = Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let address = unused_address();
        let listener = runtime.block_on(TcpListener::bind(address));
        let shared = Arc::default();
        let listener = listener.expect("a free address");
        runtime.spawn(accept(listener, Arc::clone(&shared)));
        let proxy = Proxy {
            address,
            targets: shared,
            _runtime: runtime,
        };
        proxy.set_targets(targets);
        proxy
    }

    /// The address that the proxy listens on.
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Replaces the targets of new connections. The next connection goes to the first of them.
    pub fn set_targets(&self, targets: &[&str]) {
        let mut current = self.targets.lock();
        *current = targets.iter().map(ToString::to_string).collect();
    }
}

async fn accept(listener: TcpListener, targets: Arc<Mutex<Vec<String>>>) {
    while let Ok((mut client, _)) = listener.accept().await {
        let mut targets = targets.lock();
        let Some(target) = targets.first().cloned() else {
            continue;
        };
        targets.rotate_left(1);
        tokio::spawn(async move {
            let mut server = TcpStream::connect(target).await?;
            client.set_nodelay(true)?;
            server.set_nodelay(true)?;
            copy_bidirectional(&mut client, &mut server).await
        });
    }
}
