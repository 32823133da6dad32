//! Requests that wait because all of an instance's HTTP/2 streams are in use.

use std::future::poll_fn;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use http::{Request, Response};
use tokio::time::timeout;
use tonic::body::Body;
use tower::ServiceExt;
use trimtab_client::sticky::Bucket;
use trimtab_client::{Balancer, Client};
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService};
use trimtab_tests::eventually::WAIT_TIMEOUT;

use crate::broken_instances::{listen, serve, stream_or_respond};

/// One stream on each of the connections that the client may open to an instance.
const STREAMS: usize = 8;

/// The first and last buckets belong to different groups.
const BUSY: u16 = 0;
const OTHER: u16 = 9_999;

/// Starts two groups of one instance each, which allow one stream per connection.
async fn start() -> (FakeRegistry, Balancer) {
    let mut service = FakeService::new("catalog");
    for group in ["v1", "v2"] {
        let address = listen(|_, stream| serve(stream, 1, stream_or_respond)).await;
        let instance = FakeInstance::new(group, group, address);
        service = service.weight(group, 5_000).instance(instance);
    }

    let registry = FakeRegistry::start().await.unwrap();
    registry.publish(service).unwrap();
    let client = Client::new(&registry.endpoint()).unwrap();
    (registry, client.service("catalog").connect().await.unwrap())
}

/// Opens a stream, which stays in use until the response is dropped.
fn open(balancer: &Balancer, bucket: u16) -> BoxFuture<'static, Response<Body>> {
    let request = Request::post("/stream").extension(Bucket::new(bucket).unwrap());
    let response = balancer
        .clone()
        .oneshot(request.body(Body::empty()).unwrap());
    response.map(Result::unwrap).boxed()
}

async fn use_all_streams(balancer: &Balancer, bucket: u16) -> Vec<Response<Body>> {
    let mut streams = Vec::new();
    for _ in 0..STREAMS {
        streams.push(open(balancer, bucket).await);
    }
    streams
}

/// Starts a request that has to wait for a stream.
fn enqueue(balancer: &Balancer, bucket: u16) -> BoxFuture<'static, Response<Body>> {
    let mut request = open(balancer, bucket);
    assert!((&mut request).now_or_never().is_none());
    request
}

#[tokio::test]
async fn freed_stream_only_wakes_the_request_that_has_waited_longest() {
    const WAITING: usize = 200;
    let (_registry, balancer) = start().await;
    let streams = use_all_streams(&balancer, BUSY).await;

    let polls = &AtomicUsize::new(0);
    let count_polls = |position| {
        let mut request = enqueue(&balancer, BUSY);
        poll_fn(move |cx| {
            polls.fetch_add(1, Ordering::Relaxed);
            request.poll_unpin(cx).map(|response| (position, response))
        })
    };
    let mut waiting: FuturesUnordered<_> = (0..WAITING).map(count_polls).collect();

    let mut served = Vec::new();
    for (expected, stream) in streams.into_iter().enumerate() {
        drop(stream);
        let (position, response) = waiting.next().await.unwrap();
        assert_eq!(position, expected);
        served.push(response);
    }

    // Every request is polled once to begin with, and again if the picker happens to be rebuilt.
    let polls = polls.load(Ordering::Relaxed);
    assert!(polls < WAITING * STREAMS / 2, "{polls} polls");
}

#[tokio::test]
async fn freed_stream_skips_requests_for_another_group() {
    let (_registry, balancer) = start().await;
    let _other_streams = use_all_streams(&balancer, OTHER).await;
    let mut streams = use_all_streams(&balancer, BUSY).await;

    for _ in 0..3 {
        tokio::spawn(enqueue(&balancer, OTHER));
    }
    let request = enqueue(&balancer, BUSY);
    streams.pop();

    timeout(WAIT_TIMEOUT, request).await.unwrap();
}

#[tokio::test]
async fn canceled_request_passes_its_stream_on() {
    let (_registry, balancer) = start().await;
    let mut streams = use_all_streams(&balancer, BUSY).await;

    let canceled = enqueue(&balancer, BUSY);
    let request = enqueue(&balancer, BUSY);
    streams.pop();
    drop(canceled);

    timeout(WAIT_TIMEOUT, request).await.unwrap();
}

#[tokio::test]
async fn request_that_is_not_being_polled_does_not_block_the_queue() {
    let (_registry, balancer) = start().await;
    let streams = use_all_streams(&balancer, BUSY).await;

    let _neglected = enqueue(&balancer, BUSY);
    let request = enqueue(&balancer, BUSY);
    drop(streams);

    timeout(WAIT_TIMEOUT, request).await.unwrap();
}
