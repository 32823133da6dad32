//! Instances that register a hostname.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, UdpSocket};
use tokio::time::{sleep, timeout};
use tower::BoxError;

use crate::clients::{Http, assert_no_failures, load};
use crate::sandbox;

const SETUP: &str = "
    echo 'nameserver 127.0.0.1' > resolv.conf
    mount --bind resolv.conf /etc/resolv.conf
    iptables -A INPUT -d 127.0.0.2 -j DROP";

const BLACKHOLE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const LIVE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);

/// Answers every A query with `addresses`, after a delay.
async fn serve_dns(socket: Arc<UdpSocket>, addresses: &[Ipv4Addr], delay: Duration) {
    const TYPE_A_CLASS_IN: [u8; 4] = [0, 1, 0, 1];

    let mut buffer = [0; 512];
    while let Ok((length, peer)) = socket.recv_from(&mut buffer).await {
        // Build the response by setting the query's flags and appending answers (RFC 1035, 4.1).
        let mut response = buffer[..length].to_vec();
        response[2..4].copy_from_slice(&[0x81, 0x80]);
        if response.ends_with(&TYPE_A_CLASS_IN) {
            response[7] = addresses.len() as u8;
            for address in addresses {
                response.extend([0xc0, 12]); // A pointer to the name in the question.
                response.extend(TYPE_A_CLASS_IN);
                response.extend([0, 0, 0, 0, 0, 4]); // TTL and length.
                response.extend(address.octets());
            }
        }

        let socket = Arc::clone(&socket);
        tokio::spawn(async move {
            sleep(delay).await;
            socket.send_to(&response, peer).await
        });
    }
}

/// Sends 100 concurrent requests, each of which needs its own connection.
async fn burst(addresses: &'static [Ipv4Addr], dns_delay: Duration) {
    let socket = UdpSocket::bind("127.0.0.1:53").await.unwrap();
    tokio::spawn(serve_dns(Arc::new(socket), addresses, dns_delay));

    let listener = TcpListener::bind((LIVE, 80)).await.unwrap();
    let app = axum::Router::new().fallback(([("connection", "close")], "ok"));
    tokio::spawn(axum::serve(listener, app).into_future());

    assert_no_failures(async |kind| {
        let http = Http::new(kind, &["app.test:80"]).await;
        let request = || {
            let response = timeout(Duration::from_secs(10), http.get("/"));
            async { Ok::<_, BoxError>(response.await??.len()) }
        };
        load(100, Duration::ZERO, request).await
    })
    .await;
}

#[test]
fn slow_lookups_do_not_queue_up() {
    // One lookup at a time would take twice as long as the timeout.
    sandbox::run(SETUP, burst(&[LIVE], Duration::from_millis(200)));
}

#[test]
fn second_address_is_tried_if_the_first_drops_packets() {
    sandbox::run(SETUP, burst(&[BLACKHOLE, LIVE], Duration::ZERO));
}
