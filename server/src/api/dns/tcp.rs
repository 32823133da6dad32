//! Receives DNS queries over TCP. The listener of the DNS library accepts any number of connections.

use std::time::Duration;

use futures_util::StreamExt;
use hickory_server::net::runtime::TokioTime;
use hickory_server::net::runtime::iocompat::AsyncIoTokioAsStd;
use hickory_server::net::tcp::TcpStream;
use hickory_server::net::xfer::Protocol;
use hickory_server::server::{Request, RequestHandler, ResponseHandle, TimeoutStream};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::api::connection_limit::ConnectionLimit;

/// Time after which an idle connection is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of queued responses on a connection.
const RESPONSES_QUEUED_MAX: usize = 16;

/// Answers queries until this future is dropped. Above the limit, a new connection replaces an old one.
pub(super) async fn serve(
    mut listener: TcpListener,
    connection_limit: ConnectionLimit,
    handler: impl RequestHandler + Clone,
) {
    let mut connections = JoinSet::new();
    loop {
        let (socket, from, open) = connection_limit.accept(&mut listener).await;
        while connections.try_join_next().is_some() {}
        let Some((place, ended)) = connection_limit.place(from.ip()) else {
            continue;
        };
        let handler = handler.clone();
        let answered = async move {
            let socket = AsyncIoTokioAsStd(socket);
            let (queries, responses) =
                TcpStream::from_stream_with_buffer_size(socket, from, RESPONSES_QUEUED_MAX);
            let mut queries = TimeoutStream::new(queries, IDLE_TIMEOUT);
            while let Some(Ok(query)) = queries.next().await {
                let (query, _) = query.into_parts();
                let Ok(query) = Request::from_bytes(query, from, Protocol::Tcp) else {
                    break;
                };
                let response = ResponseHandle::new(from, responses.clone(), Protocol::Tcp);
                handler
                    .handle_request::<_, TokioTime>(&query, response)
                    .await;
            }
        };
        connections.spawn(async move {
            let _open = open;
            tokio::select! {
                () = answered => {}
                _ = ended => {}
            }
            drop(place);
        });
    }
}
