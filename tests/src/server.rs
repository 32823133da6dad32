//! Servers in the test process that can be killed like a program.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::thread;

use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tonic::transport::server::TcpIncoming;

use crate::eventually::{WAIT_TIMEOUT, wait_until};

/// A server with its own thread. Dropping this value kills the server.
#[derive(Debug)]
pub struct Server {
    runtime: Option<Runtime>,
    address: SocketAddr,
}

impl Server {
    /// Starts a server at an address, and passes its connections to `serve`. The address may belong
    /// to a server that was just killed.
    ///
    /// # Panics
    /// When the address does not become free.
    pub fn start<F, E>(address: &str, serve: impl FnOnce(TcpIncoming) -> F) -> Server
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Debug,
    {
        Server::with_listener(address, |listener| {
            serve(TcpIncoming::from(listener).with_nodelay(Some(true)))
        })
    }

    /// As [`Server::start`], for a server that takes a listener.
    ///
    /// # Panics
    /// When the address does not become free.
    pub fn with_listener<F, E>(address: &str, serve: impl FnOnce(TcpListener) -> F) -> Server
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Debug,
    {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime");
        let listener = wait_until(address, || std::net::TcpListener::bind(address).ok());
        listener.set_nonblocking(true).expect("nonblocking");
        let address = listener.local_addr().expect("bound");
        let guard = runtime.enter();
        let listener = TcpListener::from_std(listener).expect("a listener");
        let served = serve(listener);
        drop(guard);
        runtime.spawn(async { served.await.expect("the server runs until it is killed") });
        Server {
            runtime: Some(runtime),
            address,
        }
    }

    /// The address that the server listens on.
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Kills the server without waiting for its calls. All connections are closed when this
    /// function returns.
    ///
    /// # Panics
    /// When the thread of the server panicked.
    pub fn kill(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // A thread of an async runtime cannot wait until another runtime ends.
            let ended = thread::spawn(move || runtime.shutdown_timeout(WAIT_TIMEOUT));
            ended.join().expect("the runtime ends");
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}
