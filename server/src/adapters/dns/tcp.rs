//! Serves DNS over TCP.
//!
//! The DNS library's own listener isn't used because it has no connection limit.

use std::net::IpAddr;
use std::time::Duration;

use axum::serve::Listener;
use futures_util::StreamExt;
use hickory_server::net::DnsStreamHandle;
use hickory_server::net::runtime::iocompat::AsyncIoTokioAsStd;
use hickory_server::net::tcp::TcpStream;
use hickory_server::proto::op::SerialMessage;
use hickory_server::server::TimeoutStream;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::net::admission::limits::DNS_CONNECTIONS_MAX;
use crate::net::admission::rejection::{CloseReason, RejectionMetrics};
use crate::net::eviction_pool::{EvictionPool, Owner};

/// How long a connection may stay idle before it's closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of queued responses on a connection.
const RESPONSES_QUEUED_MAX: usize = 16;

/// Serves queries until the future is dropped. At the connection limit, each new connection evicts
/// an existing one.
pub(super) async fn serve(
    mut listener: TcpListener,
    rejections: RejectionMetrics,
    respond: impl Fn(&[u8], IpAddr) -> Option<Vec<u8>> + Clone + Send + 'static,
) {
    let mut connections = JoinSet::new();
    let pool = EvictionPool::new(DNS_CONNECTIONS_MAX);
    loop {
        // `Listener::accept` backs off and retries if the process runs out of file descriptors.
        let (socket, from) = Listener::accept(&mut listener).await;
        while connections.try_join_next().is_some() {}
        let Some(mut permit) = pool.acquire(Owner::Host(from.ip())).await else {
            rejections.count_close(CloseReason::Limit);
            continue;
        };

        let respond = respond.clone();
        let rejections = rejections.clone();
        let serve_connection = async move {
            let socket = AsyncIoTokioAsStd(socket);
            let (queries, mut responses) =
                TcpStream::from_stream_with_buffer_size(socket, from, RESPONSES_QUEUED_MAX);
            let mut queries = TimeoutStream::new(queries, IDLE_TIMEOUT);
            while let Some(Ok(query)) = queries.next().await {
                let Some(response) = respond(query.bytes(), from.ip()) else {
                    break;
                };
                if responses.send(SerialMessage::new(response, from)).is_err() {
                    break;
                }
            }
        };

        connections.spawn(async move {
            tokio::select! {
                () = serve_connection => {}
                () = permit.evicted() => rejections.count_close(CloseReason::Evicted),
            }
        });
    }
}
