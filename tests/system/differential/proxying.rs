//! Tests a proxy built on the crate against misbehaving end users.
//!
//! Plain clients don't track instance health, so matching them means never counting an end user's
//! mistake against the instance.

use std::io;
use std::time::Duration;

use axum::body::Body;
use futures_util::{StreamExt, stream};
use http::{Method, Request};
use tokio::time::{sleep, timeout};
use tower::ServiceExt;
use trimtab_client::http_client::HttpService;
use trimtab_client::{Client, Deadline};
use trimtab_testing::FakeRegistry;

use crate::clients::registry_with;
use crate::servers::Server;

const TIMEOUT: Duration = Duration::from_secs(2);

struct Proxy {
    service: HttpService,
    registry: FakeRegistry,
    _server: Server,
}

impl Proxy {
    async fn start() -> Self {
        Self::in_front_of(Server::node().await).await
    }

    /// Sends one request to establish the instance's usual latency.
    async fn in_front_of(server: Server) -> Self {
        let registry = registry_with(&[&server.address]).await;
        let client = Client::new(&registry.endpoint()).unwrap();
        let proxy = Self {
            service: client.http().build_service().unwrap(),
            registry,
            _server: server,
        };

        assert!(proxy.forward(post("/", Body::empty())).await);
        proxy
    }

    /// Returns whether there was a response.
    async fn forward(&self, request: Request<Body>) -> bool {
        self.service.clone().oneshot(request).await.is_ok()
    }

    async fn time_out(&self, mut request: Request<Body>) {
        request.extensions_mut().insert(Deadline::after(TIMEOUT));
        assert!(!self.forward(request).await);
    }

    /// Waits for pending load reports, then returns the number of errors reported.
    async fn errors(&self) -> u64 {
        self.errors_after(0).await
    }

    /// Like [`Proxy::errors`], when earlier requests have caused `client_errors`.
    async fn errors_after(&self, client_errors: u64) -> u64 {
        assert!(self.forward(post("/missing", Body::empty())).await);
        let reported = self.registry.until("the last request", |clients| {
            clients.load("app", "v1").client_errors > client_errors
        });
        reported.await.unwrap().load("app", "v1").errors
    }
}

fn post(path: &str, body: Body) -> Request<Body> {
    let uri = format!("http://app.trimtab{path}");
    Request::post(uri).body(body).unwrap()
}

/// Returns a body that sends one chunk, pauses and then yields `last`.
fn upload(pause: Duration, last: io::Result<&'static str>) -> Body {
    let rest = stream::once(async move {
        sleep(pause).await;
        last
    });
    Body::from_stream(stream::iter([Ok("first")]).chain(rest))
}

#[tokio::test]
async fn forwarded_grpc_timeout_is_ignored_and_not_passed_on() {
    let proxy = Proxy::start().await;

    for path in ["/slow", "/headers"] {
        let mut request = post(path, Body::empty());
        let headers = request.headers_mut();
        headers.insert("grpc-timeout", "1m".parse().unwrap());

        let response = proxy.service.clone().oneshot(request).await.unwrap();
        let body = axum::body::to_bytes(Body::new(response.into_body()), usize::MAX);
        assert!(!String::from_utf8_lossy(&body.await.unwrap()).contains("grpc-timeout"));
    }
    assert_eq!(proxy.errors().await, 0);
}

#[tokio::test]
async fn forged_grpc_content_type_is_not_blamed_on_the_instance() {
    let proxy = Proxy::start().await;

    let mut request = post("/", Body::empty());
    let headers = request.headers_mut();
    headers.insert("content-type", "application/grpc".parse().unwrap());

    assert!(proxy.forward(request).await);
    assert_eq!(proxy.errors().await, 0);
}

/// Returns requests with an unusual method, path or header.
fn unusual_requests() -> Vec<Request<Body>> {
    let long = "x".repeat(60_000);
    let mut requests = vec![post(&format!("/{long}"), Body::empty())];

    for method in ["BREW", "CONNECT", "HEAD", "TRACE"] {
        let mut request = post("/", Body::empty());
        *request.method_mut() = method.parse().unwrap();
        requests.push(request);
    }

    for (name, value) in [
        ("cookie", long.as_str()),
        ("connection", "close"),
        ("expect", "100-continue"),
        ("expect", "a miracle"),
        ("host", "not a host"),
        ("transfer-encoding", "gzip, chunked"),
        ("upgrade", "websocket"),
    ] {
        let chunks = ["first", "last"].map(io::Result::Ok);
        let mut request = post("/", Body::from_stream(stream::iter(chunks)));
        request.headers_mut().insert(name, value.parse().unwrap());
        requests.push(request);
    }
    requests
}

#[tokio::test]
async fn unusual_requests_are_not_blamed_on_the_instance() {
    let locations = "location / { return 200; } location /missing { return 404; }";
    for server in [Server::node().await, Server::nginx("", locations).await] {
        let proxy = Proxy::in_front_of(server).await;

        let mut client_errors = 0;
        for request in unusual_requests() {
            let is_connect = request.method() == Method::CONNECT;
            match proxy.service.clone().oneshot(request).await {
                Ok(response) => client_errors += u64::from(!response.status().is_success()),
                Err(error) => assert!(is_connect, "{error}"),
            }
        }
        assert_eq!(proxy.errors_after(client_errors).await, 0);
    }
}

#[tokio::test]
async fn stalled_and_failed_uploads_are_not_blamed_on_the_instance() {
    let proxy = Proxy::start().await;
    let stalled = || post("/", upload(Duration::MAX, Ok("")));

    proxy.time_out(stalled()).await;
    timeout(TIMEOUT, proxy.forward(stalled()))
        .await
        .unwrap_err();

    let failed = upload(TIMEOUT, Err(io::ErrorKind::ConnectionReset.into()));
    assert!(!proxy.forward(post("/", failed)).await);

    assert_eq!(proxy.errors().await, 0);
}

#[tokio::test]
async fn slow_upload_is_not_reported_as_a_hung_request() {
    let proxy = Proxy::start().await;

    let slow = upload(Duration::from_secs(8), Ok("last"));
    assert!(proxy.forward(post("/", slow)).await);
    assert_eq!(proxy.errors().await, 0);
}

#[tokio::test]
async fn instance_that_hangs_after_an_upload_is_blamed() {
    let proxy = Proxy::start().await;

    let body = upload(Duration::from_millis(10), Ok("last"));
    proxy.time_out(post("/hang", body)).await;
    assert_eq!(proxy.errors().await, 1);
}
