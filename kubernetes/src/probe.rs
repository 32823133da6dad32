//! A TCP readiness probe that passes once the registry has accepted this controller.
//!
//! Waiting for the registry halts an upgrade that has the wrong source name or certificate. The
//! port then stays open, so that a registry outage can't block a node drain.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::sync::Notify;

/// Serves the probe. Only returns if binding the port fails.
pub(crate) async fn serve(address: Option<SocketAddr>, accepted: Arc<Notify>) -> io::Error {
    let Some(address) = address else {
        return pending().await;
    };
    accepted.notified().await;
    match TcpListener::bind(address).await {
        Ok(listener) => loop {
            let _closed = listener.accept().await;
        },
        Err(error) => error,
    }
}
