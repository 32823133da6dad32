//! In-process servers that can be killed abruptly to simulate a crash.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::thread;

use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tonic::transport::server::TcpIncoming;

use crate::eventually::{WAIT_TIMEOUT, wait_until};

/// A server running on a dedicated runtime. It is killed on drop.
#[derive(Debug)]
pub struct Server {
    runtime: Option<Runtime>,
    address: SocketAddr,
}

impl Server {
    /// Binds `address`, waiting for any previous server to release it, and passes incoming
    /// connections to `serve`.
    ///
    /// # Panics
    ///
    /// Panics if the address can't be bound in time.
    pub fn start<F, E>(address: &str, serve: impl FnOnce(TcpIncoming) -> F) -> Server
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Debug,
    {
        Server::with_listener(address, |listener| {
            serve(TcpIncoming::from(listener).with_nodelay(Some(true)))
        })
    }

    /// Like [`Server::start`], but passes the listener itself to `serve`.
    ///
    /// # Panics
    ///
    /// Panics if the address can't be bound in time.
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

    /// Returns the listen address.
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Kills the server, aborting in-flight requests and closing all connections before returning.
    ///
    /// # Panics
    ///
    /// Panics if the runtime fails to shut down.
    pub fn kill(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Tokio doesn't allow blocking on a runtime's shutdown from an async context.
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
