//! A TCP readiness probe that passes once the registry has accepted this controller.
//!
//! A controller with the wrong source name or certificate never becomes ready, which stops a
//! rolling update from replacing the working controllers. Once open, the port stays open, so that a
//! registry outage can't block a node drain.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::sleep;

/// Delay after an accept error, which may persist (for example, when out of file descriptors).
const ACCEPT_BACKOFF: Duration = Duration::from_secs(1);

/// Serves the probe. Only returns if binding the port fails.
pub(crate) async fn serve(address: Option<SocketAddr>, accepted: Arc<Notify>) -> io::Error {
    let Some(address) = address else {
        return pending().await;
    };
    accepted.notified().await;
    match TcpListener::bind(address).await {
        Ok(listener) => loop {
            if let Err(error) = listener.accept().await {
                tracing::warn!(%error, "failed to accept a probe connection");
                sleep(ACCEPT_BACKOFF).await;
            }
        },
        Err(error) => error,
    }
}
