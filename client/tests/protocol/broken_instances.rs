//! Instances that violate HTTP/2 or gRPC, hang, or have a low stream limit.
//!
//! Requests to them must finish in bounded time, and be retried elsewhere when that's safe.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::{Builder, SendResponse};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::ServiceExt;
use trimtab_client::{Balancer, Client, Deadline};
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService};
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::{WAIT_TIMEOUT, eventually};
use trimtab_tests::traffic::get;

use trimtab_tests::instance::Instance;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// Encodes an HTTP/2 frame. Stream 0 is the connection itself.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    let stream = stream.to_be_bytes();
    [&length[1..], &[kind, flags], &stream, payload].concat()
}

/// Encodes a HEADERS frame on stream 1. Names and values are limited to 126 bytes.
fn headers(flags: u8, headers: &[(&str, &str)]) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in headers {
        // Literal header field without indexing (RFC 7541, section 6.2.2).
        block.push(0);
        for text in [name, value] {
            block.push(u8::try_from(text.len()).unwrap());
            block.extend(text.as_bytes());
        }
    }
    frame(HEADERS, flags | END_HEADERS, 1, &block)
}

/// Encodes a GOAWAY frame saying that streams after `last` won't be processed.
fn go_away(last: u8) -> Vec<u8> {
    frame(GOAWAY, 0, 0, &[0, 0, 0, last, 0, 0, 0, 0])
}

fn response_headers() -> Vec<u8> {
    headers(
        0,
        &[(":status", "200"), ("content-type", "application/grpc")],
    )
}

/// An instance that responds to each request with the same bytes.
struct BrokenInstance {
    address: String,
    counts: Arc<Counts>,
}

#[derive(Default)]
struct Counts {
    connections: AtomicU64,
    requests: AtomicU64,
    pings: AtomicU64,
}

impl BrokenInstance {
    async fn start(response: Vec<u8>) -> Self {
        let counts = Arc::new(Counts::default());
        let shared = Arc::clone(&counts);
        let address = listen(move |_, stream| {
            let (counts, response) = (Arc::clone(&shared), response.clone());
            async move {
                // An error just means that the client disconnected.
                let _closed = respond(stream, &response, &counts).await;
            }
        });
        Self {
            address: address.await,
            counts,
        }
    }

    fn requests(&self) -> u64 {
        self.counts.requests.load(Ordering::SeqCst)
    }
}

async fn respond(mut stream: TcpStream, response: &[u8], counts: &Counts) -> std::io::Result<()> {
    counts.connections.fetch_add(1, Ordering::SeqCst);
    stream.write_all(&frame(SETTINGS, 0, 0, &[])).await?;
    stream.read_exact(&mut [0; 24]).await?;
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head).await?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        stream.read_exact(&mut vec![0; length as usize]).await?;
        match head[3] {
            HEADERS => {
                counts.requests.fetch_add(1, Ordering::SeqCst);
                stream.write_all(response).await?;
            }
            PING => drop(counts.pings.fetch_add(1, Ordering::SeqCst)),
            _ => {}
        }
    }
}

/// Starts a listener that passes each connection and its index to `serve`. Returns the address.
pub async fn listen<F>(serve: impl Fn(usize, TcpStream) -> F + Send + 'static) -> String
where
    F: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind(unused_address()).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        for number in 0..usize::MAX {
            let (stream, _) = listener.accept().await.unwrap();
            tokio::spawn(serve(number, stream));
        }
    });
    address
}

/// Serves an HTTP/2 connection with `handler`, allowing up to `streams` concurrent streams.
pub async fn serve<F>(
    stream: TcpStream,
    streams: u32,
    handler: impl Fn(Request<RecvStream>, SendResponse<Bytes>) -> F,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let mut builder = Builder::new();
    builder.max_concurrent_streams(streams);
    let mut connection = builder.handshake(stream).await.unwrap();
    while let Some(Ok((request, response))) = connection.accept().await {
        tokio::spawn(handler(request, response));
    }
}

/// Holds `/stream` responses open until the client resets them, and completes others immediately.
pub async fn stream_or_respond(request: Request<RecvStream>, mut response: SendResponse<Bytes>) {
    let is_stream = request.uri().path() == "/stream";
    let _body = response.send_response(Response::new(()), !is_stream);
    if is_stream {
        let reset = std::future::poll_fn(|cx| response.poll_reset(cx));
        reset.await.unwrap();
    }
}

pub async fn client_for(instances: &[&str]) -> (FakeRegistry, Client) {
    let registry = FakeRegistry::start().await.unwrap();
    let mut service = FakeService::new("catalog").weight("v1", 10_000);
    for address in instances {
        service.insert_instance(FakeInstance::new(*address, "v1", *address));
    }
    registry.publish(service).unwrap();
    let client = Client::new(&registry.endpoint()).unwrap();
    (registry, client)
}

async fn post(balancer: &Balancer, path: &str, body: Body) -> Result<Response<Body>, Status> {
    let request = Request::post(path).body(body).unwrap();
    let called = timeout(WAIT_TIMEOUT, balancer.clone().oneshot(request));
    called.await.expect("no hang")
}

/// Returns invalid gRPC responses, each with a description.
fn broken_responses() -> Vec<(&'static str, Vec<u8>)> {
    let grpc = [(":status", "200"), ("content-type", "application/grpc")];
    let details = [("grpc-status", "14"), ("grpc-status-details-bin", "!!")];
    let message = |bytes: &[u8]| frame(DATA, 0, 1, bytes);
    let after_headers = |bytes: Vec<u8>| [response_headers(), bytes].concat();
    vec![
        ("nothing", vec![]),
        ("HTTP/1.1", b"HTTP/1.1 400 Bad Request\r\n\r\n".to_vec()),
        ("a reset", frame(RST_STREAM, 0, 1, &[0, 0, 0, 2])),
        ("no HTTP status", headers(0, &grpc[1..])),
        ("a frame that is too large", message(&[0; 20_000])),
        ("headers and nothing else", response_headers()),
        (
            "headers and a reset without an error",
            after_headers(frame(RST_STREAM, 0, 1, &[0; 4])),
        ),
        ("headers and GOAWAY", after_headers(go_away(0))),
        (
            "a message of 4 GiB",
            after_headers(message(&[0, 255, 255, 255, 255])),
        ),
        (
            "half a message",
            after_headers(frame(DATA, END_STREAM, 1, &[0, 0, 0])),
        ),
        (
            "a message without a status",
            after_headers(frame(DATA, END_STREAM, 1, &[0; 5])),
        ),
        (
            "details that are not base64",
            headers(END_STREAM, &[grpc, details].concat()),
        ),
        (
            "such details in trailers",
            after_headers(headers(END_STREAM, &details)),
        ),
    ]
}

#[tokio::test]
async fn protocol_violation_fails_the_request() {
    for (name, response) in broken_responses() {
        let broken = BrokenInstance::start(response).await;
        let (_registry, client) = client_for(&[&broken.address]).await;
        let service = client
            .service("catalog")
            .timeout(Duration::from_millis(300));
        let catalog = CatalogClient::new(service.connect().await.unwrap());
        let ended = timeout(WAIT_TIMEOUT, get(&catalog, 1)).await;
        let status = ended.expect("no hang").expect_err(name);
        assert_ne!(status.code(), Code::Ok, "{name}: {status}");
    }
}

#[tokio::test]
async fn idempotent_request_is_retried_after_a_protocol_violation() {
    let other = Instance::start("v1", "other");
    // The client never retries after valid response headers, so only the first five cases apply.
    for (name, response) in broken_responses().into_iter().take(5) {
        let broken = BrokenInstance::start(response).await;
        let (_registry, client) = client_for(&[&broken.address, &other.address()]).await;
        let service = client.service("catalog").idempotent(true);
        let service = service.hedge_after(Duration::from_millis(100));
        let catalog = CatalogClient::new(service.connect().await.unwrap());
        while broken.requests() == 0 {
            let result = timeout(WAIT_TIMEOUT, get(&catalog, 1)).await;
            let result = result.expect("no hang");
            assert_eq!(result.expect(name).instance_id, "other");
        }
    }
}

#[tokio::test]
async fn unprocessed_request_is_retried_on_another_instance() {
    let leaving = BrokenInstance::start(go_away(0)).await;
    let other = Instance::start("v1", "other");
    let (_registry, client) = client_for(&[&leaving.address, &other.address()]).await;
    let catalog = CatalogClient::new(client.service("catalog").connect().await.unwrap());
    // GOAWAY makes a retry safe even though these requests aren't idempotent.
    while leaving.requests() < 3 {
        assert_eq!(get(&catalog, 1).await.unwrap().instance_id, "other");
    }
}

#[tokio::test]
async fn refused_stream_that_cannot_be_resent_counts_against_the_release() {
    let refusing = BrokenInstance::start(go_away(0)).await;
    let (registry, client) = client_for(&[&refusing.address]).await;
    let balancer = client.service("catalog").connect().await.unwrap();

    let frames = tokio_stream::pending::<Result<Frame<Bytes>, Status>>();
    post(&balancer, "/", Body::new(StreamBody::new(frames)))
        .await
        .unwrap_err();

    let reported = registry.until("an error", |clients| {
        clients.load("catalog", "v1").errors == 1
    });
    reported.await.unwrap();
}

/// A streaming body can't be replayed, so it has to be rerouted before any of it is sent.
#[tokio::test]
async fn stream_that_was_not_sent_goes_to_another_instance() {
    // On its first connection, the instance starts a response and sends GOAWAY. It does not respond
    // on later connections.
    let leaving = listen(|number, stream| async move {
        let response = [response_headers(), go_away(1)].concat();
        match number {
            0 => drop(respond(stream, &response, &Counts::default()).await),
            _ => std::future::pending().await,
        }
    });
    let staying = listen(|_, stream| serve(stream, 100, stream_or_respond));
    let (leaving, staying) = (leaving.await, staying.await);
    let (_registry, client) = client_for(&[&leaving, &staying]).await;
    let balancer = client.service("catalog").connect().await.unwrap();
    let is_grpc = |response: &Response<_>| response.headers().contains_key("content-type");
    let _unfinished = loop {
        let response = post(&balancer, "/", Body::empty()).await.unwrap();
        if is_grpc(&response) {
            break response;
        }
    };
    for _ in 0..20 {
        let frames = ["a", "b", "c"].map(|data| Ok::<_, Status>(Frame::data(Bytes::from(data))));
        let body = Body::new(StreamBody::new(tokio_stream::iter(frames)));
        let response = post(&balancer, "/", body).await.unwrap();
        assert!(!is_grpc(&response), "the instance has sent GOAWAY");
    }
}

#[tokio::test]
async fn long_lived_streams_do_not_starve_other_requests() {
    let instance = listen(|_, stream| serve(stream, 10, stream_or_respond)).await;
    let (_registry, client) = client_for(&[&instance]).await;
    let balancer = client.service("catalog").connect().await.unwrap();
    let mut streams = Vec::new();
    for _ in 0..25 {
        streams.push(post(&balancer, "/stream", Body::empty()).await.unwrap());
        post(&balancer, "/", Body::empty()).await.unwrap();
    }
}

#[tokio::test]
async fn request_times_out_waiting_for_a_free_stream() {
    let instance = listen(|_, stream| serve(stream, 1, stream_or_respond)).await;
    let (_registry, client) = client_for(&[&instance]).await;
    let balancer = client.service("catalog").connect().await.unwrap();
    // One stream on each of the 8 connections that the client may open.
    let mut streams = Vec::new();
    for _ in 0..8 {
        streams.push(post(&balancer, "/stream", Body::empty()).await.unwrap());
    }
    let service = client.service("catalog").timeout(Duration::from_secs(2));
    let failed = post(&service.connect().await.unwrap(), "/", Body::empty()).await;
    let status = failed.unwrap_err();
    assert_eq!(status.code(), Code::DeadlineExceeded);
    assert!(status.message().contains("free stream"), "{status}");
    let explained = balancer.explain().to_string();
    assert!(
        explained.contains("concurrent request limit reached"),
        "{explained}"
    );
    streams.pop();
    post(&balancer, "/", Body::empty()).await.unwrap();
}

/// gRPC servers disconnect clients that send too many pings.
#[tokio::test]
async fn idle_request_sends_no_pings() {
    let quiet = BrokenInstance::start(vec![]).await;
    let (_registry, client) = client_for(&[&quiet.address]).await;
    let balancer = client.service("catalog").connect().await.unwrap();
    let call = tokio::spawn(async move { post(&balancer, "/", Body::empty()).await });
    let connections = async || quiet.counts.connections.load(Ordering::SeqCst);
    eventually("a probe connection", connections, |count| *count > 1).await;
    assert_eq!(quiet.requests(), 1);
    assert_eq!(quiet.counts.pings.load(Ordering::SeqCst), 0);
    assert!(!call.is_finished());
}

#[tokio::test]
async fn hang_is_detected_after_the_instance_is_removed() {
    let (requests, mut received) = tokio::sync::mpsc::channel(1);
    let instance = listen(move |number, stream| {
        let requests = requests.clone();
        async move {
            let never = |request, response| {
                let requests = requests.clone();
                async move {
                    requests.send(()).await.unwrap();
                    std::future::pending::<()>().await;
                    drop((request, response));
                }
            };
            match number {
                0 => serve(stream, 100, never).await,
                // Later connections stay open, but the instance sends nothing.
                _ => std::future::pending().await,
            }
        }
    });
    let (registry, client) = client_for(&[&instance.await]).await;
    let balancer = client.service("catalog").connect().await.unwrap();
    let call = tokio::spawn(async move { post(&balancer, "/", Body::empty()).await });
    received.recv().await.unwrap();
    let empty = FakeService::new("catalog").weight("v1", 10_000);
    registry.publish(empty).unwrap();
    let status = call.await.unwrap().unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
}

/// During graceful shutdown, a server refuses new connections but completes in-flight requests.
#[tokio::test]
async fn slow_request_completes_after_the_listener_closes() {
    let listener = TcpListener::bind(unused_address()).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        drop(listener);
        let slow = |request, response| async {
            // Longer than the client needs to detect a hung server.
            sleep(Duration::from_secs(10)).await;
            stream_or_respond(request, response).await;
        };
        serve(stream, 100, slow).await;
    });
    let (_registry, client) = client_for(&[&address]).await;
    let balancer = client.service("catalog").connect().await.unwrap();
    post(&balancer, "/", Body::empty()).await.unwrap();
}

/// The caller reads more slowly than the instance sends.
#[tokio::test]
async fn deadline_applies_even_when_response_data_is_buffered() {
    let endless = [
        response_headers(),
        frame(DATA, 0, 1, &[7; 1_000]).repeat(1_000),
    ]
    .concat();
    let instance = BrokenInstance::start(endless).await;
    let (_registry, client) = client_for(&[&instance.address]).await;
    let balancer = client.service("catalog").connect().await.unwrap();
    let mut request = Request::post("/").body(Body::empty()).unwrap();
    let deadline = Deadline::after(Duration::from_millis(300));
    request.extensions_mut().insert(deadline);
    let mut body = balancer.oneshot(request).await.unwrap().into_body();
    let status = loop {
        match timeout(WAIT_TIMEOUT, body.frame()).await.unwrap().unwrap() {
            Ok(_) => sleep(Duration::from_millis(5)).await,
            Err(status) => break status,
        }
    };
    assert_eq!(status.code(), Code::DeadlineExceeded, "{status}");
}

/// The last two responses have invalid `grpc-status-details-bin`, on which tonic 0.14 panics.
#[tokio::test]
async fn registry_request_is_retried_after_malformed_error_details() {
    for (name, response) in broken_responses().into_iter().rev().take(2) {
        let registry = BrokenInstance::start(response).await;
        let client = Client::new(&registry.address).unwrap();
        let _balancer = client.service("catalog").connect_lazy().unwrap();
        eventually(name, async || registry.requests(), |requests| *requests > 2).await;
    }
}
