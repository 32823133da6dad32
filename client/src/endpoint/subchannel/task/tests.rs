//! Tests for endpoint reconnection.

use std::io;

use http::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::yield_now;
use tonic::body::Body;
use trimtab_client_core::sticky::Affinity;
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::{WAIT_TIMEOUT, until, without_auto_advance};

use super::*;
use crate::Client;
use crate::endpoint::{Connection as _, InFlight};
use crate::service::ServiceChannel;

fn channel_to(listener: &TcpListener, protocol: Protocol) -> Arc<ServiceChannel> {
    let client = Client::builder()
        .endpoints(&unused_address().to_string())
        .static_addresses("catalog", &listener.local_addr().unwrap().to_string())
        .build()
        .unwrap();
    client.service("catalog").channel(protocol).unwrap()
}

async fn pick(channel: &ServiceChannel) -> InFlight {
    let affinity = Affinity::default();
    let deadline = Some(Instant::now() + WAIT_TIMEOUT);
    let picked = channel.pick(None, &[], None, &affinity, true, deadline);
    picked.await.unwrap()
}

/// Responds to the first request with a graceful GOAWAY whose last stream ID is 0.
async fn refuse_streams(mut socket: TcpStream) -> io::Result<()> {
    const PREFACE_BYTES: usize = 24;
    const HEADERS_TYPE: u8 = 1;
    const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
    const GOAWAY: &[u8] = &[0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

    socket.write_all(SETTINGS).await?;
    socket.read_exact(&mut [0; PREFACE_BYTES]).await?;

    let mut header = [0; 9];
    while header[3] != HEADERS_TYPE {
        socket.read_exact(&mut header).await?;
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
        socket.read_exact(&mut vec![0; length as usize]).await?;
    }
    socket.write_all(GOAWAY).await?;

    // Closing with unread data would reset the connection.
    socket.read_to_end(&mut Vec::new()).await?;
    Ok(())
}

#[tokio::test]
async fn http1_response_restores_an_endpoint_whose_probe_is_stuck() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let protocol = Protocol::Http1 {
        tcp_user_timeout: None,
        idle_timeout: std::time::Duration::MAX,
    };
    let channel = channel_to(&listener, protocol);
    let mut in_flight = pick(&channel).await;
    let subchannel = Arc::clone(&in_flight.endpoint().connection);

    // Without a permit, probes hang as if the server's accept queue were full.
    let connect_permits = &subchannel.context.connect_permits;
    connect_permits.forget_permits(connect_permits.available_permits());
    subchannel.report_unreachable();
    let has_failed = || subchannel.context.last_error.lock().is_some();
    until("the task to notice the failure", has_failed).await;
    assert_eq!(subchannel.state(), ConnectionState::Reconnecting);

    in_flight.record_response_start(None);
    until("recovery", || subchannel.stats.is_connected()).await;
    drop(pick(&channel).await);
}

#[tokio::test]
async fn reconnects_back_off_when_goaway_refuses_every_stream() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let channel = channel_to(&listener, Protocol::Http2(Default::default()));
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(refuse_streams(socket));
        }
    });
    let subchannel = Arc::clone(&pick(&channel).await.endpoint().connection);
    let connect_permits = &subchannel.context.connect_permits;
    let idle_permits = connect_permits.available_permits();

    // While the clock stands still, no connection becomes stable and no backoff expires.
    tokio::time::pause();
    let mut refused = 0;
    let mut needs_tick = false;
    without_auto_advance("a backoff", async {
        while subchannel.state() != ConnectionState::Reconnecting {
            if let Some(mut stream) = subchannel.acquire_stream() {
                let request = Request::get("http://catalog/").body(Body::empty());
                assert!(stream.send(request.unwrap()).await.is_err());
                refused += 1;
                assert!(refused < 100, "the client reconnects in a busy loop");
                needs_tick = true;
            }

            // hyper-util starts connecting on the next timer tick.
            if needs_tick && subchannel.state() == ConnectionState::Connecting {
                tokio::time::advance(Duration::from_millis(1)).await;
                needs_tick = false;
            }
            yield_now().await;
        }
    })
    .await;
    assert!(
        refused > CONNECTS_WITHOUT_RESPONSE_MAX,
        "backed off after {refused}"
    );
    let is_connecting = connect_permits.available_permits() < idle_permits;
    assert!(!is_connecting, "the next attempt didn't wait");

    tokio::time::resume();
    until("a new connection", || subchannel.stats.is_connected()).await;
}
