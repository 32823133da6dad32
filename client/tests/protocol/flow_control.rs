//! HTTP/2 window settings, as an instance sees them.

use std::future::poll_fn;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{Request, Response};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::body::Body;
use tower::ServiceExt;
use trimtab_client::BalancerBuilder;
use trimtab_tests::eventually::WAIT_TIMEOUT;

use crate::broken_instances::{client_for, listen, serve};

/// Starts a response, and publishes how many bytes the client allows it to send.
async fn report_window(mut response: SendResponse<Bytes>, window: watch::Sender<usize>) {
    let mut body = response.send_response(Response::new(()), false).unwrap();
    body.reserve_capacity(1 << 30);
    while let Some(Ok(_)) = poll_fn(|cx| body.poll_capacity(cx)).await {
        window.send_replace(body.capacity());
    }
}

async fn assert_window(expected: usize, configure: fn(BalancerBuilder) -> BalancerBuilder) {
    let (sender, mut window) = watch::channel(0);
    let instance = listen(move |_, stream| {
        let sender = sender.clone();
        serve(stream, 1, move |_: Request<RecvStream>, response| {
            report_window(response, sender.clone())
        })
    });
    let (_registry, client) = client_for(&[&instance.await]).await;
    let balancer = configure(client.service("catalog"))
        .connect()
        .await
        .unwrap();

    let response = balancer.oneshot(Request::new(Body::empty()));
    let _response = response.await.unwrap();

    let reached = timeout(WAIT_TIMEOUT, window.wait_for(|bytes| *bytes == expected));
    let is_reached = reached.await.is_ok();
    assert!(is_reached, "{} instead of {expected}", *window.borrow());
}

#[tokio::test]
async fn smaller_window_limits_the_response() {
    assert_window(1_000, |catalog| catalog.initial_stream_window_size(1_000)).await;
    assert_window(100_000, |catalog| {
        catalog.initial_connection_window_size(100_000)
    })
    .await;
}

#[tokio::test]
async fn adaptive_window_starts_at_the_protocol_default() {
    assert_window(65_535, |catalog| {
        catalog
            .http2_adaptive_window(true)
            .initial_stream_window_size(1_000)
    })
    .await;
}

#[tokio::test]
async fn out_of_range_windows_are_clamped() {
    assert_window(1, |catalog| {
        catalog
            .initial_stream_window_size(0)
            .initial_connection_window_size(u32::MAX)
    })
    .await;
}
