//! The port for a TCP readiness probe. It opens when the registry has accepted this process.
//!
//! So a wrong name or certificate stops an upgrade. It stays open, because an outage of the
//! registry must not block the drain of a node.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::sync::Notify;

/// Returns only if the port cannot be opened.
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
